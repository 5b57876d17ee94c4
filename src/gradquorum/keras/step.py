"""A step in Keras's order: accumulate, clip, decay and update. Unlike in Keras, the tables' gradients stay sparse."""

from collections.abc import Mapping, Sequence

import keras
import tensorflow as tf

from gradquorum.keras import _compat, accumulation, weight_decay
from gradquorum.keras._compat import Gradient, Variable
from gradquorum.keras.ops import Slices
from gradquorum.keras.support import is_scalar, is_scalar_rate
from gradquorum.keras.table import Table


def accumulate(
    optimizer: keras.Optimizer, grads: Sequence[Gradient], variables: Sequence[Variable], tables: Mapping[int, Table]
) -> None:
    """Accumulate gradients, and update at the end of a round. `tables` has those with sparse gradients, by place."""
    count = optimizer.gradient_accumulation_steps
    buffers = [_compat.slot_of(optimizer, _compat.BUFFERS, variable) for variable in variables]
    others = [place for place in range(len(grads)) if place not in tables]

    def continue_round() -> None:
        for place, table in tables.items():
            accumulation.add(table, grads[place])
        _compat.add_to_buffers(optimizer, [grads[i] for i in others], [buffers[i] for i in others])

    def end_round() -> None:
        means = {place: accumulation.take_mean(table, grads[place], count) for place, table in tables.items()}
        means |= {place: (grads[place] + buffers[place]) / count for place in others}
        update(optimizer, [means[place] for place in range(len(grads))], variables, tables)
        # Like Keras, this also empties the buffers of variables that have no gradient in this step.
        emptied = {id(buffers[place]) for place in tables}
        for buffer in getattr(optimizer, _compat.BUFFERS):
            if buffer is not None and id(buffer) not in emptied:
                buffer.assign(tf.zeros(buffer.shape, buffer.dtype))

    tf.cond((_compat.num_batches(optimizer) + 1) % count == 0, end_round, continue_round)


def update(
    optimizer: keras.Optimizer, grads: Sequence[Gradient], variables: Sequence[Variable], tables: Mapping[int, Table]
) -> None:
    """Clip, decay and update. `tables` has those with sparse gradients, by place."""
    if optimizer.global_clipnorm and optimizer.global_clipnorm > 0 and not optimizer.clipnorm:
        # Keras takes the norm of the slices as they are, and then makes them dense. Merging has the same effect.
        clipped = _compat.clip(optimizer, [_counted_rows(one) if i in tables else one for i, one in enumerate(grads)])
        grads = [_merge(grads[i], one) if i in tables else one for i, one in enumerate(clipped)]
    else:
        grads = _compat.clip(optimizer, grads)

    if optimizer.weight_decay is not None:
        rate = optimizer.learning_rate
        ours = tables if is_scalar_rate(optimizer, rate) and is_scalar(optimizer.weight_decay) else {}
        _compat.decay(optimizer, [one for place, one in enumerate(variables) if place not in ours])
        for place, table in ours.items():
            if _compat.decays(optimizer, table.weights):
                factor = tf.cast(optimizer.weight_decay, table.weights.dtype)
                ids, rows = table.slices(grads[place])
                if isinstance(optimizer, keras.optimizers.Adam):  # It skips negative ids, so they must pass the check.
                    ids = tf.maximum(ids, 0)
                weight_decay.apply(table, Slices(ids, rows), table.scalar(factor * table.cast(rate)))

    _compat.update(optimizer, grads, variables)


def _counted_rows(gradient: tf.IndexedSlices) -> tf.Tensor:
    """Return a gradient's rows, with zeros for negative ids, which Keras skips."""
    ids, rows = gradient.indices, gradient.values
    shape = tf.pad(tf.shape(ids), [[0, tf.rank(rows) - tf.rank(ids)]], constant_values=1)
    return tf.ensure_shape(tf.where(tf.reshape(ids < 0, shape), tf.zeros([], rows.dtype), rows), rows.shape)


def _merge(gradient: tf.IndexedSlices, rows: tf.Tensor) -> tf.IndexedSlices:
    """Return slices with a gradient's distinct ids, and the sums of other rows."""
    ids, sums, _ = Slices(gradient.indices, rows).merge(skip_negative=True)
    return tf.IndexedSlices(sums, ids, gradient.dense_shape)
