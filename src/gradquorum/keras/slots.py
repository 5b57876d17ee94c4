"""The slots that hide a table's lazy state from all other code."""

from collections.abc import Callable

import tensorflow as tf

from gradquorum.keras._compat import BaseResourceVariable, record_read


class WatchedSlot(BaseResourceVariable):
    """The TensorFlow variable of a slot. It is settled before other code uses it, eagerly or in a traced function.

    It must not be a `ResourceVariable`, which eager operations read without calling any of these methods.
    """

    settle: Callable[[], None]
    read_settled: Callable[[], tf.Tensor]

    @classmethod
    def watch(cls, slot: tf.Variable, settle: Callable[[], None], read_settled: Callable[[], tf.Tensor]) -> None:
        """Turn a variable that our optimizer has created into a watched slot."""
        slot.settle, slot.read_settled = settle, read_settled
        slot.__class__ = cls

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
        record_read(self._handle, value)
        return value

    def _lazy_read(self, op: tf.Operation | None) -> tf.Variable:
        """Return the result of a write. This settles again, in case another thread has made a step meanwhile."""
        result = super()._lazy_read(op)
        result._read_variable_op = self._read_variable_op  # noqa: SLF001
        return self if tf.executing_eagerly() else result

    def _trackable_children(self, *args: object, **kwargs: object) -> dict[str, object]:
        self.settle()  # A SavedModel may read the scale before the slot.
        return dict(super()._trackable_children(*args, **kwargs))
