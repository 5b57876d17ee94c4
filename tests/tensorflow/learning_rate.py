"""Measures the size of an update for unsorted, repeated ids: `python -m tests.tensorflow.learning_rate`.

Each worker's loss is the mean of the rows that it looks up. An update's size is the sum of the table's changes.
"""

import os

import numpy as np

WORKERS, ROWS = 4, 1_000_000
REDUCTIONS = "SUM", "MEAN", "MEAN_BY_COUNT"


def update_size(v1, optimizer, classes, reduction, batches):
    """Return the size of the first update, with the accumulator of the module `classes`."""
    with v1.Graph().as_default(), v1.Session() as session:
        table = v1.Variable(v1.zeros([np.max(batches) + 1, 1], v1.float64))
        ids = v1.placeholder(v1.int64, [None])
        acc = classes.SparseConditionalAccumulator(v1.float64, table.shape, reduction_type=reduction)
        apply = acc.apply_indexed_slices_grad(*v1.gradients(v1.reduce_mean(v1.gather(table, ids)), table))
        rule = {"SGD": v1.train.GradientDescentOptimizer, "Adagrad": v1.train.AdagradOptimizer}[optimizer]
        update = rule(1.0).apply_gradients([(acc.take_indexed_slices_grad(len(batches)), table)])
        session.run(v1.global_variables_initializer())
        for batch in batches:
            session.run(apply, {ids: batch})
        session.run(update)
        return -session.run(table).sum()


def table_row(v1, gqtf, optimizer, exponent, size=4096):
    """Return a row of the manual's table: the sizes relative to one process that trains on all batches."""
    rng = np.random.RandomState(0)  # The Zipf samples of `default_rng` depend on NumPy's version.
    batches = [np.minimum(rng.zipf(exponent, size), ROWS) - 1 for _ in range(WORKERS)]
    batches = np.searchsorted(np.unique(batches), batches)  # This shrinks the table, and keeps the order of the ids.
    alone = update_size(v1, optimizer, v1, "SUM", [np.concatenate(batches)])
    columns = [(v1, "MEAN"), *((gqtf, reduction) for reduction in REDUCTIONS)]
    cells = [f"{update_size(v1, optimizer, *column, batches) / alone:.2f}" for column in columns]
    return f"| {optimizer} | {exponent} | {' | '.join(cells)} |"


def main():
    os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")
    import tensorflow.compat.v1 as v1

    import gradquorum.tensorflow as gqtf

    for size in (256, 4096, 16384):
        print(f"\n{size} ids in a batch\n| optimizer | Zipf exponent | TensorFlow | {' | '.join(REDUCTIONS)} |")
        for optimizer in ("SGD", "Adagrad"):
            for exponent in (1.1, 1.3, 1.6):
                print(table_row(v1, gqtf, optimizer, exponent, size))


if __name__ == "__main__":
    main()
