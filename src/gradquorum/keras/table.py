"""All that an optimizer keeps for one table, beside Keras's own variables."""

import contextlib
from collections.abc import Iterator, Sequence
from typing import TypeAlias

import keras
import tensorflow as tf

from gradquorum.keras import updates
from gradquorum.keras.kernels import Ref
from gradquorum.keras.state import AdamState, Buffer, Moment, RowSet, WatchedSlot
from gradquorum.keras.support import is_under_xla
from gradquorum.keras.updates import Slices

Gradient: TypeAlias = tf.Tensor | tf.IndexedSlices
Variable: TypeAlias = keras.Variable | tf.Variable

_MIN_SCRATCH_BYTES = 32 << 20
"""From this size on, `malloc` asks the system for each temporary anew. That takes longer than the arithmetic."""


class Table:
    """A table's lazy state. It is never saved: the slots are settled for a save, and it is derived from them again.

    Args:
        weights: The table's variable.
        moments: The slots that decay in every step. Those are none, RMSprop's velocity, or Adam's two moments.
        buffer: Keras's slot for gradient accumulation, if there is one.
    """

    def __init__(
        self, weights: tf.Variable, moments: Sequence[keras.Variable], buffer: keras.Variable | None = None
    ) -> None:
        self.weights = weights
        self.ref = Ref.to(weights)
        self.state: Moment | AdamState | None = None
        self._is_settled = False
        self._buffer: Buffer | None = None
        self._scratch: Ref | None = None

        with tf.init_scope(), tf.device(weights.device):
            if len(moments) == 1:
                self.state = Moment.create(moments[0])
            elif moments:
                first, second = map(Moment.create, moments)
                self.state = AdamState(first, second, RowSet.create(weights.shape[0]))
            if buffer is not None:
                self._buffer = Buffer(Ref.to(buffer.value), RowSet.create(weights.shape[0]))
            self.settle()  # If this TensorFlow cannot run our kernels, fail before any slot depends on them.
        for slot in moments:
            WatchedSlot.watch(slot, self.settle)
        if buffer is not None:
            WatchedSlot.watch(buffer, self._forget_touched_rows)

    def variables(self) -> list[tf.Variable]:
        """Return the variables that the updates use, other than the weights."""
        return [ref.variable for ref in tf.nest.flatten([self.state, self._buffer, self._scratch]) if ref is not None]

    def slices(self, gradient: tf.IndexedSlices) -> Slices:
        """Convert a gradient for the kernels."""
        ids, rows = tf.cast(gradient.indices, tf.int64), self.cast(gradient.values)
        if ids.shape.rank != 1:
            ids, rows = tf.reshape(ids, [-1]), tf.reshape(rows, [-1, *self.weights.shape[1:]])
        return Slices(ids, rows)

    def cast(self, value: tf.Tensor | keras.Variable | float) -> tf.Tensor:
        """Convert to the table's dtype."""
        return tf.cast(tf.convert_to_tensor(value, dtype_hint=self.weights.dtype), self.weights.dtype)

    def settle(self) -> None:
        """Settle the moments, now or at this point of the traced function."""
        if self.state is None or self._is_settled or _is_exporting():
            return
        if is_under_xla():
            self.state.settle()
        else:
            updates.settle(self.ref, self.state)

    @contextlib.contextmanager
    def settled(self) -> Iterator[None]:
        """Settle the moments once for a block that uses them many times."""
        self.settle()
        self._is_settled = True
        try:
            yield
        finally:
            self._is_settled = False

    def accumulate(self, gradient: tf.IndexedSlices) -> None:
        """Add a gradient to the buffer."""
        assert self._buffer is not None
        updates.accumulate(self.ref, self._buffer, self.slices(gradient))

    def take_mean(self, gradient: tf.IndexedSlices, count: int) -> tf.IndexedSlices:
        """Return the mean of a round that ends with this gradient, and empty the buffer."""
        assert self._buffer is not None
        taken, last = updates.take(self._buffer), self.slices(gradient)
        ids, sums, _ = Slices(tf.concat([taken.ids, last.ids], 0), tf.concat([taken.rows, last.rows], 0)).merge()
        sums = tf.ensure_shape(sums, [None, *self.weights.shape[1:]])
        return tf.IndexedSlices(sums / count, ids, gradient.dense_shape)

    @property
    def decays_in_place(self) -> bool:
        """Whether `decay` is faster than Keras's weight decay."""
        return bool(self.weights.shape.num_elements() * self.weights.dtype.size >= _MIN_SCRATCH_BYTES)

    def decay(self, rate: tf.Tensor) -> None:
        """Subtract `rate` times the weights from them."""
        if self._scratch is None:
            with tf.init_scope(), tf.device(self.weights.device):
                self._scratch = Ref.create(tf.zeros(self.weights.shape, self.weights.dtype))
        updates.decay(self.ref, self._scratch, rate)

    def _forget_touched_rows(self) -> None:
        if self._buffer and not _is_exporting():
            self._buffer.touched.is_known.assign(False)


def _is_exporting() -> bool:
    """Return whether `tf.saved_model.save` is describing the variables, in a graph that cannot use them."""
    return not tf.executing_eagerly() and not tf.inside_function()
