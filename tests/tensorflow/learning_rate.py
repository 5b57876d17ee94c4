"""Measures the size of an update for unsorted, repeated ids: `python -m tests.tensorflow.learning_rate`.

Four workers apply gradients of ones, with Zipf-distributed ids as in a real batch. The script sums all values that
`take_grad` returns, which is the total that an optimizer would add to the table. For the true mean of four gradients,
this total is a quarter of the sum of all their rows.
"""

import os

import numpy as np

WORKERS, ROWS = 4, 1_000_000


def sums(classes, batches, reduction):
    """Apply the batches in a graph and a session, and return the sum of the values from `take_grad`."""
    import tensorflow as tf

    v1 = tf.compat.v1
    with v1.Graph().as_default(), v1.Session() as session:
        acc = classes.SparseConditionalAccumulator(tf.float64, [ROWS, 1], reduction_type=reduction)
        ids = v1.placeholder(tf.int64)
        apply, take = acc.apply_grad(ids, tf.ones([tf.size(ids), 1], tf.float64)), acc.take_grad(len(batches))
        for batch in batches:
            session.run(apply, {ids: batch})
        return float(session.run(take).values.sum())


def measure(classes, exponent, size, reduction, seed=0):
    """Return the ratio of the accumulator's result to the true mean."""
    rng = np.random.default_rng(seed)
    batches = [np.minimum(rng.zipf(exponent, size), ROWS) - 1 for _ in range(WORKERS)]
    return sums(classes, batches, reduction) / (sum(map(len, batches)) / WORKERS)


def main():
    os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")
    import tensorflow as tf

    import gradquorum.tensorflow as gqtf

    print("exponent  ids in a batch  TensorFlow MEAN  ours MEAN  ours MEAN_BY_COUNT")
    for exponent in (1.1, 1.3, 1.6):
        for size in (256, 4096, 16384):
            theirs, mean = (measure(classes, exponent, size, "MEAN") for classes in (tf.compat.v1, gqtf))
            count = measure(gqtf, exponent, size, "MEAN_BY_COUNT")
            print(f"{exponent:8} {size:15} {theirs:16.2f} {mean:10.2f} {count:19.2f}")


if __name__ == "__main__":
    main()
