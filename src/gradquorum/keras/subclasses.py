"""Our five optimizers for Keras on TensorFlow."""

from collections.abc import Sequence
from typing import ClassVar, Self

import keras
import tensorflow as tf

from gradquorum.keras import _compat, step
from gradquorum.keras._compat import Gradient, Variable
from gradquorum.keras.dispatch import Dispatcher
from gradquorum.keras.rules.adagrad import AdagradRule
from gradquorum.keras.rules.adam import AdamRule
from gradquorum.keras.rules.base import Rule
from gradquorum.keras.rules.rmsprop import RMSpropRule
from gradquorum.keras.rules.sgd import SGDRule
from gradquorum.keras.support import is_scalar_rate


class TableOptimizer(keras.optimizers.Optimizer):
    """The base of our optimizers. It precedes Keras's class among their bases, and leaves to it what we cannot do."""

    # Programs subclass optimizers, so we add only names that they cannot have chosen.
    _gradquorum_rule: ClassVar[Rule]
    _gradquorum: Dispatcher | None = None
    _gradquorum_saved_as: ClassVar[type]

    @property
    def __class__(self) -> type[Self]:
        """The real class, except when Keras asks which class a file should name.

        Changing `__module__` instead would mislead `pickle` and `inspect` too.
        """
        if "_gradquorum_saved_as" in vars(type(self)) and _compat.is_called_for_saving():
            return self._gradquorum_saved_as
        return type(self)

    @__class__.setter
    def __class__(self, kind: type[Self]) -> None:
        vars(object)["__class__"].__set__(self, kind)

    @tf.autograph.experimental.do_not_convert
    def build(self, *args: Sequence[Variable], **kwargs: Sequence[Variable]) -> None:
        """Create Keras's slots for a list of variables, and the lazy state of each table."""
        was_built = self.built
        with tf.init_scope():  # In a traced function, Keras would not put a slot on the device of its variable.
            super().build(*args, **kwargs)
        if not was_built or self._gradquorum is None:
            [variables] = *args, *kwargs.values()  # Keras's classes differ in the argument's name.
            ours = next(one for one in type(self).__mro__ if "_gradquorum_rule" in vars(one))
            self._gradquorum = Dispatcher(self, variables, ours, self._gradquorum_rule)

    @tf.autograph.experimental.do_not_convert
    def update_step(self, gradient: Gradient, variable: Variable, learning_rate: tf.Tensor) -> None:
        """Update a variable as Keras does, up to rounding."""
        dispatcher = self._gradquorum
        if dispatcher and (table := dispatcher.choose(self, gradient, variable, learning_rate)):
            rate = table.scalar(learning_rate) if is_scalar_rate(self, learning_rate) else table.row(learning_rate)
            dispatcher.rule.update(self, table, gradient, rate)
        elif dispatcher and (table := dispatcher.table_of(variable)):
            with table.settled():
                super().update_step(gradient, variable, learning_rate)
        else:
            super().update_step(gradient, variable, learning_rate)

    def _backend_apply_gradients(self, grads: Sequence[Gradient], trainable_variables: Sequence[Variable]) -> None:
        if self._gradquorum:
            self._gradquorum.observe(self, grads, trainable_variables)
        # Without these options, Keras's step keeps the gradients sparse, and calls `update_step`.
        needs_our_step = self.gradient_accumulation_steps or self.global_clipnorm or self.weight_decay is not None
        tables = {}
        if self._gradquorum and needs_our_step and not self.use_ema:
            tables = self._gradquorum.choose_sparse(self, grads, trainable_variables)
        if not tables:
            super()._backend_apply_gradients(grads, trainable_variables)
        elif self.gradient_accumulation_steps:
            step.accumulate(self, grads, trainable_variables, tables)
        else:
            step.update(self, grads, trainable_variables, tables)

    def _backend_update_step(
        self, grads: Sequence[Gradient], trainable_variables: Sequence[Variable], learning_rate: tf.Tensor
    ) -> None:
        # Keras's method passes all gradients through one operation, which would compute the penalized ones too.
        penalized = {}
        if self._gradquorum and is_scalar_rate(self, learning_rate):
            penalized = self._gradquorum.choose_penalized(self, grads, trainable_variables)
        for table, gradient in penalized.values():
            self._gradquorum_rule.update(self, table, gradient, table.scalar(learning_rate))
        if rest := [place for place in range(len(grads)) if place not in penalized]:
            super()._backend_update_step(
                [grads[i] for i in rest], [trainable_variables[i] for i in rest], learning_rate
            )

    def _trackable_children(self, save_type: str = "checkpoint", **kwargs: object) -> dict[str, object]:
        """Add the lazy state to a SavedModel, because its functions may train."""
        children: dict[str, object] = super()._trackable_children(save_type, **kwargs)
        if save_type == "savedmodel" and self._gradquorum:
            for index, table in enumerate(self._gradquorum.tables.values()):
                children |= {f"_lazy_state_{index}_{place}": one for place, one in enumerate(table.variables())}
        return children

    _gradquorum_methods = update_step, _backend_apply_gradients, _backend_update_step
    """A program that patches one of our classes cannot change these, so they reveal the patch."""


class SGD(TableOptimizer, keras.optimizers.SGD):
    """Keras's `SGD`. Without momentum, a step costs the rows that a batch touches.

    It helps if a large embedding table trains on a CPU. The arguments are those of `keras.optimizers.SGD`.

    Example:
        >>> from gradquorum.keras import optimizers
        >>> model = keras.Sequential([keras.layers.Embedding(100_000, 32), keras.layers.Dense(1)])
        >>> model.compile(optimizers.SGD(0.1), "mse")
    """

    _gradquorum_rule = SGDRule()


class Adagrad(TableOptimizer, keras.optimizers.Adagrad):
    """Keras's `Adagrad`. A step costs the rows that a batch touches.

    It helps if a large embedding table trains on a CPU. The arguments are those of `keras.optimizers.Adagrad`.

    Example:
        >>> from gradquorum.keras import optimizers
        >>> model = keras.Sequential([keras.layers.Embedding(100_000, 32), keras.layers.Dense(1)])
        >>> model.compile(optimizers.Adagrad(0.1), "mse")
    """

    _gradquorum_rule = AdagradRule()


class RMSprop(TableOptimizer, keras.optimizers.RMSprop):
    """Keras's `RMSprop`. Without momentum or centering, a step costs the rows that a batch touches.

    It helps if a large embedding table trains on a CPU. The arguments are those of `keras.optimizers.RMSprop`.

    Example:
        >>> from gradquorum.keras import optimizers
        >>> model = keras.Sequential([keras.layers.Embedding(100_000, 32), keras.layers.Dense(1)])
        >>> model.compile(optimizers.RMSprop(1e-3), "mse")
    """

    _gradquorum_rule = RMSpropRule()


class Adam(TableOptimizer, keras.optimizers.Adam):
    """Keras's `Adam`. A step costs the rows that recent batches touched, and at most one pass over the table.

    Unlike LazyAdam, it skips no update: a row keeps moving after its last gradient, as in Keras.

    It helps if a large embedding table trains on a CPU. The arguments are those of `keras.optimizers.Adam`.

    Example:
        >>> from gradquorum.keras import optimizers
        >>> model = keras.Sequential([keras.layers.Embedding(100_000, 32), keras.layers.Dense(1)])
        >>> model.compile(optimizers.Adam(1e-3), "mse")
    """

    _gradquorum_rule = AdamRule()


class AdamW(Adam, keras.optimizers.AdamW):
    """Keras's `AdamW`. Weight decay moves all rows, so each step also passes over the table.

    It helps if a large embedding table trains on a CPU. The arguments are those of `keras.optimizers.AdamW`.

    Example:
        >>> from gradquorum.keras import optimizers
        >>> model = keras.Sequential([keras.layers.Embedding(100_000, 32), keras.layers.Dense(1)])
        >>> model.compile(optimizers.AdamW(1e-3, weight_decay=0.01), "mse")
    """

    _gradquorum_rule = AdamRule()


def register(ours: type[TableOptimizer]) -> None:
    """Save a class with our registered name and Keras's module. Keras tries the name first, and then the module."""
    module = getattr(keras.optimizers, ours.__name__).__module__
    label = type(ours.__name__, (), {"__module__": module, "get_config": None})
    ours._gradquorum_saved_as = label  # noqa: SLF001
    for kind in label, ours:  # Both are saved under the name, and the last one is loaded.
        keras.saving.register_keras_serializable("gradquorum")(kind)
