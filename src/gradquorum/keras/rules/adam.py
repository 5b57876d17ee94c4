"""Adam, which also updates the rows that are still in motion."""

from typing import NamedTuple

import keras
import numpy as np
import tensorflow as tf

from gradquorum.keras import _compat
from gradquorum.keras._compat import Gradient
from gradquorum.keras.functions import TableFunction
from gradquorum.keras.ops import Penalized, Ref, Slices, all_in_row, float64, nonzero, when
from gradquorum.keras.rules.base import Rule
from gradquorum.keras.state import AdamState
from gradquorum.keras.table import Table

_MIN_FIRST_SCALE = 2.0**-6
"""At this scale, Adam's first moment is settled and the rows at rest are dropped: by default every 40 steps."""
_ROW_COST, _ELEMENT_COST = 100, 7
"""A row in motion costs as much as this many elements in a pass over the table: a fixed part, and one per element."""


class AdamOptions(NamedTuple):
    """The scalars of a step of Adam."""

    rate: tf.Tensor
    """The learning rate with its bias correction, in the table's dtype."""
    epsilon: tf.Tensor
    """In the table's dtype."""
    beta_1: tf.Tensor
    """In float64, like the scale that it multiplies."""
    beta_2: tf.Tensor


class AdamRule(Rule):
    slot_lists = moment_lists = (_compat.MOMENTUMS, _compat.VELOCITIES)

    def supports_dense(self, optimizer: keras.Optimizer, table: Table) -> bool:
        # TensorFlow's fused operation rounds beta before it subtracts it from 1, and Keras afterwards.
        return bool(table.weights.dtype == tf.float64 or optimizer.beta_2 <= 0.999)

    def update(self, optimizer: keras.Optimizer, table: Table, gradient: Gradient | Penalized, rate: tf.Tensor) -> None:
        assert isinstance(table.state, AdamState)
        dtype = table.weights.dtype
        step = tf.cast(optimizer.iterations + 1, dtype)
        power_1, power_2 = (tf.cast(beta, dtype) ** step for beta in (optimizer.beta_1, optimizer.beta_2))
        rate = rate * tf.sqrt(1 - power_2) / (1 - power_1)
        betas = float64(optimizer.beta_1), float64(optimizer.beta_2)
        options = AdamOptions(rate, table.scalar(optimizer.epsilon), *betas)
        size = table.weights.shape.num_elements()
        row_cost = _ROW_COST + _ELEMENT_COST * size // table.weights.shape[0]
        max_moving = tf.constant(size // row_cost)
        if isinstance(gradient, Penalized):
            penalized_adam(table.ref, table.state, gradient, options, max_moving)
        elif isinstance(gradient, tf.IndexedSlices):
            sparse_adam(table.ref, table.state, table.slices(gradient), options, max_moving)
        else:
            dense_adam(table.ref, table.state, table.cast(gradient), options)


@TableFunction.with_native_kernel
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


@TableFunction.with_native_kernel
def sparse_adam(table: Ref, state: AdamState, gradient: Slices, options: AdamOptions, max_moving: tf.Tensor) -> None:
    """Apply a sparse gradient with Adam. Update the rows in motion, or all rows if over `max_moving` are in motion."""
    first, second, _, moving = state
    moving.is_known.assign(moving.is_known.read() & first.is_watched.read())  # A plain variable may have been written.
    when(~moving.is_known.read() | (first.scale.read() < _MIN_FIRST_SCALE), lambda: _drop_rows_at_rest(state))
    ids, sums, squares = gradient.merge(skip_negative=True)
    second.make_room(squares)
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


@TableFunction.with_native_kernel
def penalized_adam(
    table: Ref, state: AdamState, gradient: Penalized, options: AdamOptions, max_moving: tf.Tensor
) -> None:
    """Apply a gradient with an L2 penalty."""
    gradient.apply(
        table,
        lambda slices: sparse_adam.body(table, state, slices, options, max_moving),
        lambda dense: dense_adam.body(table, state, dense, options),
    )


def _drop_rows_at_rest(state: AdamState) -> None:
    """Find the rows in motion, and zero the first moment of the others."""
    first, second, _, moving = state
    ids = nonzero(tf.cond(moving.is_known.read(), moving.contains.read, first.values.nonzero_rows))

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
