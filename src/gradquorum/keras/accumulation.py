"""Gradient accumulation that costs only the rows which a round has touched."""

import tensorflow as tf

from gradquorum.keras.functions import TableFunction
from gradquorum.keras.ops import Ref, Slices, nonzero, when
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
    both = Slices(tf.concat([taken.ids, last.ids], 0), tf.concat([taken.rows, last.rows], 0))
    ids, sums, _ = both.merge(skip_negative=True)
    sums = tf.ensure_shape(sums, [None, *table.weights.shape[1:]])
    return tf.IndexedSlices(sums / count, ids, gradient.dense_shape)


@TableFunction
def _accumulate(table: Ref, buffer: Buffer, gradient: Slices) -> None:
    _find_touched_rows(buffer)
    ids, rows, _ = gradient.merge(skip_negative=True)
    buffer.touched.add(ids)
    buffer.sums.scatter(ids, buffer.sums.gather(ids) + rows)


def _take(buffer: Buffer) -> Slices:
    """Return the touched rows of the buffer, and empty it.

    This is no table function, whose call a failing step would cancel. Keras empties the buffer in such a step too.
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
    sums, touched, is_watched = buffer
    when(~(touched.is_known.read() & is_watched.read()), lambda: touched.replace(nonzero(sums.nonzero_rows())))
