"""The Ray target: a coordinator actor hosts the round, and shard actors hold and merge the gradients' rows.

The layers, each importing only from those below it:

* `client`: runs in the workers and the taker.
* `coordinator`: judges gradients and serves takes by metadata alone, and rolls the round back when an actor dies.
* `shard`: holds the rows of gradients and does the arithmetic.
* `tables`: a shard's part of the tables of `Parameters`.
* `protocol`, `cluster`, `options`: messages, access to Ray, and `gradquorum.ray.Target`.

An *incarnation* is the life of a round between two actor failures. A failure makes the open round *void*: the next
incarnation starts from the rollback point, or from the checkpoint file if there is one.
"""
