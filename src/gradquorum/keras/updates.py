"""The arithmetic of each optimizer on a table.

Keras squares the slices of a repeated id one by one, and then adds them. So do these kernels.
"""

from typing import NamedTuple

import numpy as np
import tensorflow as tf

from gradquorum.keras.kernels import Kernel, Ref, all_in_row, nonzero, when
from gradquorum.keras.state import AdamState, Buffer, Moment

_MIN_FIRST_SCALE = 2.0**-6
"""At this scale, Adam's first moment is settled and the rows at rest are dropped: by default every 40 steps."""
_MIN_SECOND_SCALE = 2.0**-32
"""At this scale, a second moment is settled. Until then, float32 has room for the squares of gradients up to 1e12."""


class Slices(NamedTuple):
    """A sparse gradient, whose ids may repeat."""

    ids: tf.Tensor
    """The int64 ids."""
    rows: tf.Tensor
    """One row for each id, in the table's dtype."""

    def merge(self) -> tuple[tf.Tensor, tf.Tensor, tf.Tensor]:
        """Return the distinct ids, and for each the sum of its rows and the sum of their squares."""
        ids, places = tf.unique(self.ids)
        sums = tf.math.unsorted_segment_sum(self.rows, places, tf.size(ids))
        return ids, sums, tf.math.unsorted_segment_sum(tf.square(self.rows), places, tf.size(ids))


class AdamOptions(NamedTuple):
    """The scalars of a step of Adam."""

    rate: tf.Tensor
    """The learning rate with its bias correction, in the table's dtype."""
    epsilon: tf.Tensor
    """In the table's dtype."""
    beta_1: tf.Tensor
    """In float64, like the scale that it multiplies."""
    beta_2: tf.Tensor


def _nonzero_rows(variable: Ref) -> tf.Tensor:
    return ~all_in_row(tf.equal(variable.read(), 0))


def _subtract(table: Ref, ids: tf.Tensor, rows: tf.Tensor) -> None:
    table.scatter(ids, table.gather(ids) - rows)


@Kernel
def sgd(table: Ref, gradient: Slices, learning_rate: tf.Tensor) -> None:
    """Update the touched rows with SGD."""
    ids, sums, _ = gradient.merge()
    _subtract(table, ids, learning_rate * sums)


@Kernel
def adagrad(table: Ref, accumulator: Ref, gradient: Slices, learning_rate: tf.Tensor, epsilon: tf.Tensor) -> None:
    """Update the touched rows with Adagrad."""
    ids, sums, squares = gradient.merge()
    squares += accumulator.gather(ids)
    accumulator.scatter(ids, squares)
    _subtract(table, ids, learning_rate * sums / tf.sqrt(squares + epsilon))


@Kernel
def rmsprop(
    table: Ref, velocity: Moment, gradient: Slices, learning_rate: tf.Tensor, rho: tf.Tensor, epsilon: tf.Tensor
) -> None:
    """Update the touched rows with RMSprop."""
    velocity.settle_below(_MIN_SECOND_SCALE)
    ids, sums, squares = gradient.merge()
    squares = velocity.update(ids, squares, rho) * velocity.factor()
    _subtract(table, ids, learning_rate * sums / tf.sqrt(squares + epsilon))


@Kernel
def settle(table: Ref, state: Moment | AdamState) -> None:
    """Settle a table's slots, unless they are settled."""
    when(state.is_lazy(), state.settle)


@Kernel
def dense_adam(table: Ref, state: AdamState, gradient: tf.Tensor, options: AdamOptions) -> None:
    """Apply a dense gradient with Adam, in one pass."""
    when(state.is_lazy(), state.settle)
    zero = tf.zeros([], table.dtype)  # The rate already has the bias correction.
    table.disable_copy_on_read()
    tf.raw_ops.ResourceApplyAdam(
        var=table.handle,
        m=state.first.values.handle,
        v=state.second.values.handle,
        beta1_power=zero,
        beta2_power=zero,
        lr=options.rate,
        beta1=tf.cast(options.beta_1, table.dtype),
        beta2=tf.cast(options.beta_2, table.dtype),
        epsilon=options.epsilon,
        grad=gradient,
    )


@Kernel
def sparse_adam(table: Ref, state: AdamState, gradient: Slices, options: AdamOptions, max_moving: tf.Tensor) -> None:
    """Apply a sparse gradient with Adam. Update the rows in motion, or all rows if over `max_moving` are in motion."""
    first, second, moving = state
    when(~moving.is_known.read() | (first.scale.read() < _MIN_FIRST_SCALE), lambda: _drop_rows_at_rest(state))
    ids, sums, squares = gradient.merge()
    moving.add(ids)
    first.update(ids, sums, options.beta_1)
    second.update(ids, squares, options.beta_2)

    # The update is `lr * grad / (sqrt(accum) + epsilon)`, once the scales are moved into the scalars.
    # Adagrad's fused operations compute just that, if they need not update their slot.
    root = tf.sqrt(second.factor())
    adagrad = {
        "var": table.handle,
        "accum": second.values.handle,
        "lr": options.rate * first.factor() / root,
        "epsilon": options.epsilon / root,
        "update_slots": False,
    }
    ids = moving.ids.read()

    def update_moving_rows() -> None:
        tf.raw_ops.ResourceSparseApplyAdagradV2(grad=first.values.gather(ids), indices=ids, **adagrad)

    def update_all_rows() -> None:
        for variable in table, first.values, second.values:
            variable.disable_copy_on_read()
        tf.raw_ops.ResourceApplyAdagradV2(grad=first.values.read(), **adagrad)

    tf.cond(tf.size(ids) <= max_moving, update_moving_rows, update_all_rows)


def _drop_rows_at_rest(state: AdamState) -> None:
    """Find the rows in motion, and zero the first moment of the others."""
    first, second, moving = state
    ids = nonzero(tf.cond(moving.is_known.read(), moving.contains.read, lambda: _nonzero_rows(first.values)))

    # A row's update is at most the learning rate times first / sqrt(second), which only shrinks without a gradient.
    # The row is at rest once that is below the dtype's precision. A NaN fails the comparison, and stays in motion.
    limit = np.finfo(first.values.dtype.as_numpy_dtype).eps * tf.sqrt(second.factor()) / first.factor()
    is_negligible = tf.abs(first.values.gather(ids)) <= tf.sqrt(second.values.gather(ids)) * limit
    kept = tf.gather(ids, nonzero(~all_in_row(is_negligible)))
    rows = first.values.gather(kept) * first.factor()
    with tf.control_dependencies([rows]):  # Nothing changes until all memory is allocated.
        first.values.scatter(ids, 0.0)
        first.values.scatter(kept, rows)
        first.scale.assign(1.0)
        moving.replace(kept)
    second.values.disable_copy_on_read()
    second.settle_below(_MIN_SECOND_SCALE)


@Kernel
def accumulate(table: Ref, buffer: Buffer, gradient: Slices) -> None:
    """Add a gradient to the buffer."""
    _find_touched_rows(buffer)
    ids, rows, _ = gradient.merge()
    buffer.touched.add(ids)
    buffer.sums.scatter(ids, buffer.sums.gather(ids) + rows)


def take(buffer: Buffer) -> Slices:
    """Return the touched rows of the buffer, and empty it.

    This is no kernel, since a failing step would cancel its call. Keras empties the buffer in such a step too.
    """
    _find_touched_rows(buffer)
    ids = buffer.touched.ids.read()
    rows = buffer.sums.gather(ids)
    buffer.touched.is_known.assign(False)  # In eager mode, Ctrl-C may interrupt the next lines.
    with tf.control_dependencies([buffer.sums.scatter(ids, 0.0)]):
        buffer.touched.replace(tf.zeros([0], tf.int64))
    buffer.sums.disable_copy_on_read()
    return Slices(ids, rows)


def _find_touched_rows(buffer: Buffer) -> None:
    sums, touched = buffer
    when(~touched.is_known.read(), lambda: touched.replace(nonzero(_nonzero_rows(sums))))


@Kernel
def decay(table: Ref, scratch: Ref, rate: tf.Tensor) -> None:
    """Subtract `rate * table`, without allocating memory. Multiplying by `1 - rate` would round a small rate away."""
    zero = tf.zeros([1], tf.int64)
    table.disable_copy_on_read()
    tf.raw_ops.ResourceStridedSliceAssign(  # scratch[:] = table
        ref=scratch.handle, begin=zero, end=zero, strides=zero + 1, value=table.read(), end_mask=1
    )
    scratch.disable_copy_on_read()
    tf.raw_ops.ResourceApplyGradientDescent(var=table.handle, alpha=rate, delta=scratch.read())
