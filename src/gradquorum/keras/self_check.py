"""A comparison with the installed Keras, since a later release may change its arithmetic or its private methods."""

import functools
import logging
from typing import Literal, TypeAlias

import keras
import numpy as np
import tensorflow as tf

from gradquorum.keras import _compat, native
from gradquorum.keras.ops import Ref, Slices
from gradquorum.keras.rules.sgd import sgd

_logger = logging.getLogger("gradquorum")

Kind: TypeAlias = Literal["sparse", "dense", "penalized"]
"""The kind of a gradient."""

MARK = "_gradquorum_is_under_test"
"""An optimizer with this attribute gives our update to a variable of any size, without a self-check."""

_OPTIONS = {"weight_decay": 0.5, "clipnorm": 1.0, "clipvalue": 1.0, "global_clipnorm": 1.0}
_OPTIONS |= {"gradient_accumulation_steps": 2}
"""The options that our updates implement themselves, with values that show a difference."""
_IDS = [[0, 2, 0], [1, 1, 0], [2, 2, 2], [0, 1, 1]]


def passes(optimizer: keras.Optimizer, ours: type, theirs: type, dtype: tf.DType, kind: Kind) -> bool:
    """Return whether both classes train a tiny variable alike, with the kinds of options that an optimizer has."""
    options = tuple(name for name in _OPTIONS if _is_set(getattr(optimizer, name)))
    return _passes(ours, theirs, options, dtype, kind, _compat.is_in_callback())


def _is_set(option: object) -> bool:
    """Return whether an option may have an effect. A variable has no truth value in a traced function."""
    return option != 0 if isinstance(option, int | float) else option is not None


@functools.cache
def _passes(
    ours: type, theirs: type, options: tuple[str, ...], dtype: tf.DType, kind: Kind, is_in_callback: bool
) -> bool:
    def check() -> bool:
        try:
            with _compat.outside_of_traces(), tf.device("CPU:0"):
                results = [_train(one, options, dtype, kind) for one in (ours, theirs)]
                if native.is_enabled and not is_in_callback:
                    _check_traced_call()
            for actual, expected in zip(*results, strict=True):
                np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-7)
        except Exception:
            _logger.debug("%s differs from Keras's", ours.__name__, exc_info=True)
            return False
        return True

    return native.enable_if(check)


@functools.cache
def _check_traced_call() -> None:
    """Check a call that TensorFlow swaps. The smallest function stands for all, since tracing takes long."""
    table = tf.Variable([1.0, 2.0])

    def step() -> None:
        sgd(Ref.to(table), Slices(tf.constant([1], tf.int64), tf.constant([4.0])), tf.constant(0.125))

    tf.function(step, autograph=False).get_concrete_function()()
    np.testing.assert_equal(table.numpy(), [1.0, 1.5])


def _train(optimizer_class: type, options: tuple[str, ...], dtype: tf.DType, kind: Kind) -> list[np.ndarray]:
    """Return the weights and the optimizer's variables. A layer would draw random numbers, and take a name."""
    optimizer: keras.Optimizer = object.__new__(optimizer_class)  # Under `enable`, Keras's class would create ours.
    # A default name would change those of the program's later optimizers.
    optimizer.__init__(0.1, name="self_check", **{name: _OPTIONS[name] for name in options})
    setattr(optimizer, MARK, True)
    if hasattr(optimizer, "epsilon"):
        optimizer.epsilon = 0.01  # This shows whether it is inside or outside of the square root.
    values = np.random.default_rng(0).normal(size=(1 + len(_IDS), 3, 2)).astype(dtype.as_numpy_dtype)
    table = tf.Variable(values[0])

    def step(ids: tf.Tensor, rows: tf.Tensor) -> None:
        gradient = tf.IndexedSlices(rows, ids, tf.constant([3, 2]))
        if kind == "penalized":
            gradient = tf.add_n([tf.convert_to_tensor(gradient), 0.5 * table])
        optimizer.apply([rows if kind == "dense" else gradient], [table])

    optimizer.build([table])
    batches = [(tf.constant(ids), tf.constant(rows)) for ids, rows in zip(_IDS, values[1:], strict=True)]
    # A penalty is only recognized in a trace.
    run = tf.function(step, autograph=False).get_concrete_function(*batches[0]) if kind == "penalized" else step
    for batch in batches[: 2 * (optimizer.gradient_accumulation_steps or 1)]:
        run(*batch)
    return [variable.numpy() for variable in (table, *optimizer.variables)]
