"""The slots that hide a table's lazy state from all other code."""

import contextvars
import functools
import weakref
from collections.abc import Callable
from typing import Self, SupportsIndex

import keras
import tensorflow as tf

from gradquorum.keras import _compat

_borrowed: contextvars.ContextVar[tf.Variable | None] = contextvars.ContextVar("borrowed", default=None)
"""The slot whose own method is running. That method needs the handle, but does not keep it."""


class WatchedSlot(_compat.BaseResourceVariable):
    """The TensorFlow variable of a slot. It is settled before other code uses it, eagerly or in a traced function.

    It must not be a `ResourceVariable`, which eager operations read without calling any of these methods.

    A function that settles cannot be frozen, or exported without the optimizer. So only a function that uses the Keras
    variable settles. For any other, the slot becomes a plain variable for good, which each step leaves settled.
    So does a slot whose handle is given out, because we cannot see the uses of a handle.
    """

    settle: Callable[[], None]
    read_settled: Callable[[], tf.Tensor]
    keep_settled: Callable[[], None]
    plain_class: type[tf.Variable]
    settling_functions: weakref.WeakSet[tf.Graph]

    @classmethod
    def watch(
        cls,
        slot: keras.Variable,
        settle: Callable[[], None],
        read_settled: Callable[[], tf.Tensor],
        keep_settled: Callable[[], None],
    ) -> None:
        """Turn a variable that our optimizer has created into a watched slot."""
        variable = _compat.unwrap(slot)
        variable.settle, variable.read_settled, variable.keep_settled = settle, read_settled, keep_settled
        variable.plain_class, variable.settling_functions = type(variable), weakref.WeakSet()
        variable.__class__ = cls
        if slot is not variable:
            slot.__class__ = _KerasSlot

    @property
    def handle(self) -> tf.Tensor:
        """The resource. The slot stays lazy only if one of its own methods asks for it."""
        if _borrowed.get() is not self:
            _unwatch(self)
        elif not _unwatch_if_captured(self):
            self.settle()
        return self._handle

    @property
    def graph(self) -> tf.Graph:
        """The handle's graph. TensorFlow probes for this attribute."""
        return self._handle.graph

    @property
    def op(self) -> tf.Operation:
        """The handle's operation. TensorFlow probes for this attribute."""
        return self._handle.op

    @property
    def device(self) -> str:
        """The device. Asking for it settles nothing."""
        return str(self._handle.device)

    def is_initialized(self, name: str | None = None) -> tf.Tensor:
        """Return whether the slot has a value. This settles nothing."""
        return tf.raw_ops.VarIsInitializedOp(resource=self._handle, name=name)

    def sparse_read(self, indices: tf.Tensor, name: str | None = None) -> tf.Tensor:
        """Return rows."""
        return tf.gather(self.value(), indices, name=name)

    def gather_nd(self, indices: tf.Tensor, name: str | None = None) -> tf.Tensor:
        """Return elements or slices."""
        return tf.gather_nd(self.value(), indices, name=name)

    # These methods avoid `super()`, which fails if the slot has become plain since the method was looked up.

    def _read_variable_op(self, no_copy: bool = False) -> tf.Tensor:
        if _unwatch_if_captured(self):
            return self.plain_class._read_variable_op(self, no_copy)  # noqa: SLF001
        value = self.read_settled()
        _compat.record_read(self._handle, value)
        return value

    def _lazy_read(self, op: tf.Operation | None) -> tf.Variable:
        """Return the result of a write. This settles again, in case another thread has made a step meanwhile."""
        result = self.plain_class._lazy_read(self, op)  # noqa: SLF001
        if tf.executing_eagerly():
            return self
        if isinstance(self, WatchedSlot):
            result.slot, result._read_variable_op = self, self._read_variable_op  # noqa: SLF001
            kind: type = type(result)
            result.__class__ = _with_handle_of_slot(kind)
        return result

    def __tf_tracing_type__(self, context: object) -> tf.types.experimental.TraceType:
        _unwatch(self)  # As an argument, the slot may reach a trace that was made for another variable.
        return self.plain_class.__tf_tracing_type__(self, context)

    def _copy_trackable_to_cpu(self, object_map: object) -> None:
        _allow_settling(self)  # An asynchronous checkpoint traces this, and only ever calls that function.
        self.plain_class._copy_trackable_to_cpu(self, object_map)  # noqa: SLF001


def _borrowing(name: str) -> Callable[..., object]:
    """Return a version of a `tf.Variable`'s method that leaves a slot lazy."""

    def method(slot: WatchedSlot, *args: object, **kwargs: object) -> object:
        token = _borrowed.set(slot)
        try:
            return getattr(slot.plain_class, name)(slot, *args, **kwargs)
        finally:
            _borrowed.reset(token)

    return tf.autograph.experimental.do_not_convert(method)  # type: ignore[no-any-return]


for _name in _compat.WRITE_METHODS:
    setattr(WatchedSlot, _name, _borrowing(_name))


@functools.cache
def _with_handle_of_slot(kind: type) -> type:
    """Return a subclass for the result of a traced write, which is a second variable with the slot's handle."""
    return type(kind.__name__, (kind,), {"handle": property(lambda result: result.slot.handle)})


def _allow_settling(slot: tf.Variable) -> None:
    """Let the function that is being traced settle a slot."""
    if (function := _compat.traced_function()) and isinstance(slot, WatchedSlot):
        slot.settling_functions.add(function)


def _unwatch_if_captured(slot: WatchedSlot) -> bool:
    """Make a slot plain if it is used by a traced function that may not settle it. Return whether that is so."""
    function = _compat.traced_function()
    return function is not None and function not in slot.settling_functions and _unwatch(slot)


def _unwatch(slot: WatchedSlot) -> bool:
    """Make a slot plain, and return whether that was possible."""
    with tf.init_scope():
        if not tf.executing_eagerly():
            return False  # An export is in progress, whose graph cannot use the variables.
        slot.keep_settled()
    slot.__class__ = slot.plain_class
    return True


class _KerasSlot(keras.Variable):
    """The Keras variable of a watched slot. It lets the traced functions that use it settle the slot."""

    @property
    def value(self) -> tf.Variable:
        """The TensorFlow variable. Keras reads, saves and restores the slot through it."""
        _allow_settling(self._value)
        return super().value

    def _direct_assign(self, value: tf.Tensor) -> None:
        _allow_settling(self._value)
        super()._direct_assign(value)

    def __copy__(self) -> Self:
        return self  # A shallow copy would share the TensorFlow variable anyway.

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[object, ...]:
        """Make deep copies and pickles plain Keras variables."""
        return object.__new__, (keras.Variable,), vars(self)
