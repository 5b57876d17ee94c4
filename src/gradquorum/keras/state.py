"""The lazy state of a table, and the slots that hide it from all other code."""

from collections.abc import Callable
from typing import NamedTuple, Self, SupportsIndex

import keras
import tensorflow as tf

from gradquorum.keras.kernels import Ref, nonzero, when


class RowSet(NamedTuple):
    """The rows of a slot that may not be zero."""

    ids: Ref
    """The distinct ids."""
    contains: Ref
    """One flag for each row of the table."""
    is_known: Ref
    """False if other code may have written to the slot. The next update then searches the slot."""

    @classmethod
    def create(cls, num_rows: int) -> Self:
        """Return a set that is not yet known."""
        ids, contains = tf.zeros([0], tf.int64), tf.zeros([num_rows], tf.bool)
        return cls(Ref.create(ids, shape=[None]), Ref.create(contains), Ref.create(tf.constant(False)))

    def add(self, ids: tf.Tensor) -> None:
        """Add distinct ids. An id out of range raises, and changes nothing."""
        new = tf.gather(ids, nonzero(~self.contains.gather(ids)))
        self.contains.scatter(new, True)
        self.ids.assign(tf.concat([self.ids.read(), new], axis=0))

    def replace(self, ids: tf.Tensor) -> None:
        """Replace the contents by distinct ids."""
        with tf.control_dependencies([ids]):
            self.contains.scatter(self.ids.read(), False)
            self.contains.scatter(ids, True)
            self.ids.assign(ids)
            self.is_known.assign(True)


class Moment(NamedTuple):
    """An exponential moving average of rows, which is `values * scale`. So decaying all rows changes one number."""

    values: Ref
    """The slot's variable."""
    scale: Ref
    """A float64 scalar. It is 1 if the slot is settled."""

    @classmethod
    def create(cls, slot: keras.Variable) -> Self:
        """Return the moment that a settled slot holds."""
        return cls(Ref.to(slot.value), Ref.create(tf.constant(1, tf.float64)))

    def factor(self) -> tf.Tensor:
        """Return the scale in the dtype of the values."""
        return tf.cast(self.scale.read(), self.values.dtype)

    def update(self, ids: tf.Tensor, rows: tf.Tensor, rate: tf.Tensor) -> tf.Tensor:
        """Average with a tensor that is zero outside of some distinct rows. Return the new `values` of those rows."""
        values = self.values.gather(ids)
        with tf.control_dependencies([values]):  # An id out of range must change nothing.
            scale = self.scale.read() * rate
            self.scale.assign(scale)
        values += tf.cast((1 - rate) / scale, rows.dtype) * rows
        self.values.scatter(ids, values)
        return values

    def is_lazy(self) -> tf.Tensor:
        """Return whether `settle` would change anything."""
        return self.scale.read() < 1

    def settle(self) -> None:
        """Multiply the scale into the values. XLA can compile this."""
        values = self.values.read() * self.factor()
        with tf.control_dependencies([values]):  # Nothing changes until the memory is allocated.
            self.values.assign(values)
            self.scale.assign(1.0)

    def settle_below(self, limit: float) -> None:
        """Settle if the scale is below a limit."""
        when(self.scale.read() < limit, self.settle)


class AdamState(NamedTuple):
    """Adam's moments. While the rows in motion are known, the first moment of every other row is zero."""

    first: Moment
    second: Moment
    moving: RowSet

    def is_lazy(self) -> tf.Tensor:
        """Return whether `settle` would change anything."""
        return self.moving.is_known.read()

    def settle(self) -> None:
        """Settle both moments, and expect them to be written. XLA can compile this."""
        self.first.settle()
        self.second.settle()
        with tf.control_dependencies([self.first.scale.read(), self.second.scale.read()]):
            self.moving.is_known.assign(False)


class Buffer(NamedTuple):
    """Keras's slot for gradient accumulation, and the rows that the round has touched."""

    sums: Ref
    touched: RowSet


class WatchedSlot(keras.Variable):
    """A slot that is settled before other code reads or writes it, eagerly or in a traced function."""

    before_access: Callable[[], None]

    @classmethod
    def watch(cls, slot: keras.Variable, before_access: Callable[[], None]) -> None:
        """Turn a variable that our optimizer has created into a watched slot."""
        slot.before_access = before_access
        slot.__class__ = cls

    @property
    def value(self) -> tf.Variable:
        """The TensorFlow variable. Keras reads, saves and restores the slot through it."""
        self.before_access()
        return super().value

    def _direct_assign(self, value: tf.Tensor) -> None:
        self.before_access()
        super()._direct_assign(value)

    def __copy__(self) -> Self:
        return self  # A shallow copy would share the TensorFlow variable, so it must stay watched.

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[object, ...]:
        """Make deep copies and pickles plain Keras variables."""
        self.before_access()
        attributes = {name: value for name, value in vars(self).items() if name != "before_access"}
        return object.__new__, (keras.Variable,), attributes

    def __repr__(self) -> str:
        if tf.executing_eagerly():
            self.before_access()
        return str(super().__repr__())
