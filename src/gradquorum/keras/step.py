"""A step in Keras's order: accumulate, clip, decay and update. Unlike in Keras, the tables' gradients stay sparse."""

from collections.abc import Mapping, Sequence

import keras
import tensorflow as tf

from gradquorum.keras.table import Gradient, Table, Variable


def accumulate(
    optimizer: keras.Optimizer, grads: Sequence[Gradient], variables: Sequence[Variable], tables: Mapping[int, Table]
) -> None:
    """Accumulate gradients, and update at the end of a round. `tables` has those with sparse gradients, by place."""
    count = optimizer.gradient_accumulation_steps
    buffers = [optimizer._accumulated_gradients[optimizer._get_variable_index(variable)] for variable in variables]
    others = [place for place in range(len(grads)) if place not in tables]

    def continue_round() -> None:
        for place, table in tables.items():
            table.accumulate(grads[place])
        optimizer._backend_increment_gradient_accumulators([grads[i] for i in others], [buffers[i] for i in others])

    def end_round() -> None:
        means = {place: table.take_mean(grads[place], count) for place, table in tables.items()}
        means |= {place: (grads[place] + buffers[place]) / count for place in others}
        update(optimizer, [means[place] for place in range(len(grads))], variables, tables)
        # Like Keras, this also empties the buffers of variables that have no gradient in this step.
        emptied = {id(buffers[place]) for place in tables}
        for buffer in optimizer._accumulated_gradients:
            if buffer is not None and id(buffer) not in emptied:
                buffer.assign(tf.zeros(buffer.shape, buffer.dtype))

    tf.cond((optimizer._iterations + 1) % count == 0, end_round, continue_round)


def update(
    optimizer: keras.Optimizer, grads: Sequence[Gradient], variables: Sequence[Variable], tables: Mapping[int, Table]
) -> None:
    """Clip, decay and update. `tables` has those with sparse gradients, by place."""
    if optimizer.global_clipnorm and optimizer.global_clipnorm > 0 and not optimizer.clipnorm:
        # Keras takes the norm of the slices as they are, and then makes them dense. Merging has the same effect.
        clipped = optimizer._clip_gradients([one.values if i in tables else one for i, one in enumerate(grads)])
        grads = [_merge(grads[i], one) if i in tables else one for i, one in enumerate(clipped)]
    else:
        grads = optimizer._clip_gradients(grads)

    if optimizer.weight_decay is not None:
        in_place = {place: table for place, table in tables.items() if table.decays_in_place}
        optimizer._apply_weight_decay([one for place, one in enumerate(variables) if place not in in_place])
        for table in in_place.values():
            if optimizer._use_weight_decay(table.weights):
                table.decay(tf.cast(optimizer.weight_decay, table.weights.dtype) * table.cast(optimizer.learning_rate))

    optimizer._backend_update_step(grads, variables, optimizer.learning_rate)


def _merge(gradient: tf.IndexedSlices, rows: tf.Tensor) -> tf.IndexedSlices:
    """Return slices with a gradient's distinct ids, and the sums of other rows."""
    ids, places = tf.unique(gradient.indices)
    return tf.IndexedSlices(tf.math.unsorted_segment_sum(rows, places, tf.size(ids)), ids, gradient.dense_shape)
