"""The slots that hide a table's lazy state from all other code."""

from collections.abc import Callable, MutableMapping

import keras
import tensorflow as tf

from gradquorum.keras import _compat
from gradquorum.keras.functions import trains
from gradquorum.keras.ops import Ref


class WatchedSlot(_compat.BaseResourceVariable):
    """The TensorFlow variable of a slot. It is settled before other code uses it, eagerly or in a traced function.

    It must not be a `ResourceVariable`, which eager operations read without calling any of these methods.
    """

    settle: Callable[[], None]
    read_settled: Callable[[], tf.Tensor]
    dependencies: list[Ref]
    """The variables that a traced function may capture if it uses the slot."""

    @classmethod
    def watch(
        cls,
        slot: keras.Variable,
        settle: Callable[[], None],
        read_settled: Callable[[], tf.Tensor],
        dependencies: list[Ref],
    ) -> None:
        """Turn a variable that our optimizer has created into a watched slot."""
        variable = _compat.unwrap(slot)
        variable.settle, variable.read_settled, variable.dependencies = settle, read_settled, dependencies
        variable.__class__ = cls
        if slot is not variable:
            slot._trackable_children = _ForwardedChildren(variable)  # noqa: SLF001

    @property
    def handle(self) -> tf.Tensor:
        """The resource, through which the slot is written."""
        self.settle()
        return self._handle

    @property
    def device(self) -> str:
        """The device. Asking for it settles nothing."""
        return str(self._handle.device)

    def sparse_read(self, indices: tf.Tensor, name: str | None = None) -> tf.Tensor:
        """Return rows."""
        return tf.gather(self.value(), indices, name=name)

    def gather_nd(self, indices: tf.Tensor, name: str | None = None) -> tf.Tensor:
        """Return elements or slices."""
        return tf.gather_nd(self.value(), indices, name=name)

    def _read_variable_op(self, no_copy: bool = False) -> tf.Tensor:
        value = self.read_settled()
        _compat.record_read(self._handle, value)
        return value

    def _lazy_read(self, op: tf.Operation | None) -> tf.Variable:
        """Return the result of a write. This settles again, in case another thread has made a step meanwhile."""
        result = super()._lazy_read(op)
        result._read_variable_op = self._read_variable_op  # noqa: SLF001
        return self if tf.executing_eagerly() else result

    def _trackable_children(self, *args: object, **kwargs: object) -> dict[str, object]:
        self.settle()  # A SavedModel may read the scale before the slot.
        cache = kwargs.get("cache")  # Each SavedModel has one.
        if isinstance(cache, MutableMapping) and WatchedSlot not in cache:
            cache[WatchedSlot] = True
            _export_dependencies()
        return dict(super()._trackable_children(*args, **kwargs))


class _ForwardedChildren:
    """A Keras variable's `_trackable_children`. Keras forwards the rest of a save to the TensorFlow variable itself."""

    def __init__(self, slot: WatchedSlot) -> None:
        self._slot = slot

    def __call__(self, *args: object, **kwargs: object) -> dict[str, object]:
        return self._slot._trackable_children(*args, **kwargs)  # noqa: SLF001

    def __reduce__(self) -> tuple[object, ...]:
        """Keep copies and pickles free of our code, unlike a bound method."""
        return getattr, (self._slot, "_trackable_children")


def _export_dependencies() -> None:
    """Add to the SavedModel in progress the dependencies of its slots that it lacks, if its functions capture them.

    They become children of the root, because `tf.saved_model.load` does not restore the children of a variable.
    """
    objects, children = _compat.saved_model_in_progress()
    objects = [_compat.stored_variable(one) for one in objects]
    functions = [one for one in objects if isinstance(one, tf.types.experimental.ConcreteFunction)]
    if any(trains(function.graph) for function in functions):
        return  # The loaded slots would become scaled. So without the optimizer, TensorFlow should refuse the export.
    captured = {id(tensor) for function in functions for tensor in function.captured_inputs}
    stored = set(map(id, objects))
    for slot in objects:
        for ref in slot.dependencies if isinstance(slot, WatchedSlot) else ():
            variable = ref.variable()
            if id(ref.handle) in captured and id(variable) not in stored:
                if variable is None:  # Only the memory of the table's other slots outlives their optimizer.
                    variable = _compat.variable_from_handle(ref.handle, like=slot)
                children[f"_lazy_state_{len(children)}"] = variable
                captured.remove(id(ref.handle))
