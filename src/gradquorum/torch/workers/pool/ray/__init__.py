"""The parts of a `WorkerPool` on Ray.

The tables and their gradients are on the shards. All other parameters stay in the chief, which sends them to the
workers whenever they change.

The shards update a table's columns (see `gradquorum.tables`) with a `rule`, the `RowOptimizer` that is equivalent to
the user's PyTorch optimizer.
"""
