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
    sums, touched, _, num_added, num_taken = buffer
    is_known, count = _is_known(buffer), num_added.read()

    def search() -> None:
        num_taken.assign(-1)  # These rows were not taken, even if this gradient fails and is not counted.
        touched.replace(nonzero(sums.nonzero_rows()))

    when(~is_known, search)
    when(is_known & tf.equal(count, num_taken.read()), lambda: touched.replace(tf.zeros([0], tf.int64)))
    ids, rows, _ = gradient.merge(skip_negative=True)
    touched.add(ids)
    with tf.control_dependencies([sums.scatter(ids, sums.gather(ids) + rows), touched.ids.read()]):
        num_added.assign(count + 1)


def _take(buffer: Buffer) -> Slices:
    """Return the touched rows of the buffer, and zero them.

    This is no table function, whose call a failing step would cancel. Keras empties the buffer in such a step too.
    Without the table's lock, it must not change the set of touched rows. The next `_accumulate` clears that set, unless
    another thread has added a gradient meanwhile.
    """
    count = buffer.num_added.read()
    with tf.control_dependencies([count]):
        ids = tf.cond(_is_known(buffer), buffer.touched.ids.read, lambda: nonzero(buffer.sums.nonzero_rows()))
    rows = buffer.sums.gather(ids)
    with tf.control_dependencies([buffer.sums.scatter(ids, 0.0)]):
        buffer.num_taken.assign(count)
    buffer.sums.disable_copy_on_read()
    return Slices(ids, rows)


def _is_known(buffer: Buffer) -> tf.Tensor:
    return buffer.touched.is_known.read() & buffer.is_watched.read()
