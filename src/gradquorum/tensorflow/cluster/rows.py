"""Arithmetic on sparse gradients. `ids` is a non-negative int64 vector, and `values` holds one row for each id."""

from __future__ import annotations

import tensorflow as tf


def accumulate_dtype(dtype: tf.DType) -> tf.DType:
    """Return the dtype in which values are summed."""
    if dtype in (tf.float16, tf.bfloat16):
        return tf.float32
    return dtype


def sum_repeats(ids: tf.Tensor, values: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    """Return the distinct ids in order of appearance, and the sum of each id's rows."""
    distinct, places = tf.unique(ids)
    return distinct, _sum_into(values, places, tf.size(distinct))


def average_repeats(ids: tf.Tensor, values: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    """Return the distinct ids in order of appearance, and the mean of each id's rows."""
    distinct, places, counts = tf.unique_with_counts(ids)
    sums = _sum_into(values, places, tf.size(distinct))
    column = tf.concat([[-1], tf.ones([tf.rank(values) - 1], tf.int32)], 0)
    return distinct, sums / tf.reshape(tf.cast(counts, sums.dtype), column)


def coalesce(ids: tf.Tensor, values: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    """Return the distinct ids in ascending order, and the sum of each id's rows.

    A row whose id is not repeated stays bitwise identical.
    """
    distinct, places = tf.unique(ids)
    negated, order = tf.math.top_k(-distinct, tf.size(distinct))  # Sort the ids in ascending order.
    places = tf.gather(tf.math.invert_permutation(order), places)
    # Start the sums at -0.0. Starting at +0.0 would turn an element that is -0.0 into +0.0.
    zeros = tf.fill(with_num_rows(values, tf.size(distinct)), tf.constant(-0.0, values.dtype))
    # `tensor_scatter_nd_add` rejects rows that have no elements. For such rows `length` is 0, so none are passed.
    length = tf.minimum(tf.size(ids, tf.int64), tf.size(values, tf.int64))
    return -negated, tf.tensor_scatter_nd_add(zeros, places[:length][:, None], values[:length])


def with_num_rows(values: tf.Tensor, num_rows: tf.Tensor | int) -> tf.Tensor:
    """Return the shape of `values`, with the first dimension replaced by `num_rows`."""
    return tf.concat([[num_rows], tf.shape(values)[1:]], 0)


def _sum_into(values: tf.Tensor, places: tf.Tensor, num_rows: tf.Tensor) -> tf.Tensor:
    """Add row `i` of `values` to row `places[i]` of a result with `num_rows` rows."""
    if not values.dtype.is_floating:
        return tf.math.unsorted_segment_sum(values, places, num_rows)
    # `SparseSegmentSumGrad` takes half the CPU time of `unsorted_segment_sum`, but supports only floats.
    every_row = tf.range(tf.size(places))
    return tf.raw_ops.SparseSegmentSumGrad(grad=values, indices=places, segment_ids=every_row, output_dim0=num_rows)
