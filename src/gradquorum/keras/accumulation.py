"""Gradient accumulation that costs only the rows which a round has touched."""

import tensorflow as tf

from gradquorum.keras.functions import TableFunction
from gradquorum.keras.ops import Ref, Slices, all_in_row, nonzero, when
from gradquorum.keras.state import Buffer
from gradquorum.keras.table import Table


def add(table: Table, gradient: tf.IndexedSlices) -> None:
    """Add a gradient to a table's buffer."""
    assert table.buffer is not None
    _accumulate(table.ref, table.buffer, table.slices(gradient))


def take_mean(table: Table, gradient: tf.IndexedSlices, count: int) -> tf.IndexedSlices:
    """Return the mean of a round that ends with this gradient, and empty the buffer."""
    assert table.buffer is not None
    taken, last = _take(table.buffer), table.slices(gradient)
    _forget_zero_rows(table.ref, table.buffer)
    both = Slices(tf.concat([taken.ids, last.ids], 0), tf.concat([taken.rows, last.rows], 0))
    ids, sums, _ = both.merge(skip_negative=True)
    sums = tf.ensure_shape(sums, [None, *table.weights.shape[1:]])
    return tf.IndexedSlices(sums / count, ids, gradient.dense_shape)


@TableFunction
def _accumulate(table: Ref, buffer: Buffer, gradient: Slices) -> None:
    when(~_is_known(buffer), lambda: buffer.touched.replace(nonzero(buffer.sums.nonzero_rows())))
    ids, rows, _ = gradient.merge(skip_negative=True)
    buffer.touched.add(ids)
    buffer.sums.scatter(ids, buffer.sums.gather(ids) + rows)


def _take(buffer: Buffer) -> Slices:
    """Return the touched rows of the buffer, and zero them.

    This is no table function, whose call a failing step would cancel. Keras empties the buffer in such a step too.
    So it runs without the table's lock, and must not change the set of touched rows.
    """
    ids = tf.cond(_is_known(buffer), buffer.touched.ids.read, lambda: nonzero(buffer.sums.nonzero_rows()))
    rows = buffer.sums.gather(ids)
    buffer.sums.scatter(ids, 0.0)
    buffer.sums.disable_copy_on_read()
    return Slices(ids, rows)


@TableFunction
def _forget_zero_rows(table: Ref, buffer: Buffer) -> None:
    """Keep only the touched rows that another thread has added to since `_take`. Canceling this is harmless."""

    def forget() -> None:
        ids = buffer.touched.ids.read()
        is_zero = all_in_row(tf.equal(buffer.sums.gather(ids), 0))
        buffer.touched.replace(tf.gather(ids, nonzero(~is_zero)))

    when(_is_known(buffer), forget)


def _is_known(buffer: Buffer) -> tf.Tensor:
    return buffer.touched.is_known.read() & buffer.is_watched.read()
