"""The lazy state of a table. The native kernels read these tuples' fields in their order."""

import math
from typing import NamedTuple, Self

import tensorflow as tf

from gradquorum.keras.functions import TableFunction
from gradquorum.keras.ops import Ref, nonzero, when

_MIN_SCALE = 2.0**-32
"""Below this scale, a second moment is settled."""
_HEADROOM = 2.0**30
"""It is also settled before a scaled square comes within this factor of an overflow."""
_LINE_BYTES = 64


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
        return cls(Ref.create(ids, tf.TensorShape([None])), Ref.create(contains), Ref.create(tf.constant(False)))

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
    is_watched: Ref
    """False once the slot is a plain variable. No read of it may then find scaled values, even during a step.

    It is also False in an export, because the slots of a loaded SavedModel are plain variables.
    """

    @classmethod
    def create(cls, slot: tf.Variable) -> Self:
        """Return the moment that a settled slot holds."""
        scale = Ref.create(tf.constant(1, tf.float64), shown_value=1)
        return cls(Ref.to(slot), scale, Ref.create(tf.constant(True)))

    def factor(self) -> tf.Tensor:
        """Return the scale in the dtype of the values."""
        return tf.cast(self.scale.read(), self.values.dtype)

    def read(self) -> tf.Tensor:
        """Return the true values. The scale is read last, so a concurrent step can only decay them, as in Keras."""
        values = self.values.read()
        with tf.control_dependencies([values]):
            factor = self.factor()
        return tf.cond(factor < 1, lambda: values * factor, lambda: values)

    def update(self, ids: tf.Tensor, rows: tf.Tensor, rate: tf.Tensor) -> tf.Tensor:
        """Average with a tensor that is zero outside of some distinct rows. Return the new `values` of those rows."""
        values = self.values.gather(ids)
        with tf.control_dependencies([values, rows]):  # A bad gradient must change nothing.
            scale = self.scale.read() * rate
            self.scale.assign(scale)
        values += tf.cast((1 - rate) / scale, rows.dtype) * rows

        def settle() -> tf.Tensor:
            self.values.disable_copy_on_read()
            self.settle()
            return values * tf.cast(scale, rows.dtype)

        values = tf.cond(self.is_watched.read(), lambda: values, settle)
        self.values.scatter(ids, values)
        return values

    def settle(self) -> None:
        """Multiply the scale into the values. XLA can compile this."""
        values = self.values.read() * self.factor()
        with tf.control_dependencies([values]):  # Nothing changes until the memory is allocated.
            self.values.assign(values)
            self.scale.assign(1.0)

    def make_room(self, squares: tf.Tensor) -> None:
        """Settle if the values could otherwise overflow."""
        needed = tf.cast(tf.reduce_max(squares), tf.float64) * (_HEADROOM / float(squares.dtype.max))
        when(~(self.scale.read() >= tf.maximum(needed, _MIN_SCALE)), self.settle)  # A NaN may hide a large square.

    def settle_with_numpy(self) -> None:
        """Settle without TensorFlow's threads."""
        if (scale := float(self.scale.read())) < 1:
            values = self.values.read().numpy() * scale
            # A tensor that shared the array's memory would be copied by the next update, on those threads.
            self.values.assign(tf.reshape(tf.io.decode_raw(values.tobytes(), self.values.dtype), values.shape))
            self.scale.assign(1.0)


class AdamState(NamedTuple):
    """Adam's moments. While the rows in motion are known, the first moment of every other row is zero."""

    first: Moment
    second: Moment
    lines: Ref
    """The native kernels' record of what is in motion: a bitmap of cache lines. It holds only after a native step."""
    moving: RowSet
    """The stock operations' record. A native step makes it unknown, so the two kinds of steps can alternate."""

    @classmethod
    def create(cls, first: tf.Variable, second: tf.Variable) -> Self:
        """Return the state that two settled slots hold."""
        num_lines = math.ceil(first.shape.num_elements() * first.dtype.size / _LINE_BYTES)
        lines = Ref.create(tf.zeros([math.ceil(num_lines / 64)], tf.int64))
        return cls(Moment.create(first), Moment.create(second), lines, RowSet.create(first.shape[0]))

    def is_lazy(self) -> tf.Tensor:
        """Return whether `settle` would change anything."""
        return self.moving.is_known.read() | (self.first.scale.read() * self.second.scale.read() < 1)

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
    is_watched: Ref
    """False once the slot is a plain variable. Each step then searches it."""
    num_added: Ref
    """The number of gradients that were ever added."""
    num_taken: Ref
    """How many of those the last round has taken."""

    @classmethod
    def create(cls, slot: tf.Variable) -> Self:
        """Return the buffer that a slot holds."""
        counts = [Ref.create(tf.constant(0, tf.int64)) for _ in range(2)]
        return cls(Ref.to(slot), RowSet.create(slot.shape[0]), Ref.create(tf.constant(True)), *counts)


@TableFunction.with_native_kernel
def settle_moment(table: Ref, moment: Moment) -> None:
    """Settle a table's only moment, unless it is settled."""
    when(moment.scale.read() < 1, moment.settle)


@TableFunction.with_native_kernel
def settle_adam(table: Ref, state: AdamState) -> None:
    """Settle Adam's moments, unless they are settled."""
    when(state.is_lazy(), state.settle)


@TableFunction
def read_moment(table: Ref, moment: Moment) -> tf.Tensor:
    """Return a moment's true values. No step can fall between reading the values and reading the scale."""
    return moment.read()
