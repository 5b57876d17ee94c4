"""Accumulators on a Ray cluster.

One actor, the *coordinator*, manages an accumulator. Other actors, the *shards*, hold and combine the gradients' rows.

Each layer imports only from the layers below it:

* `client`: runs in the processes that call `apply_grad` and `take_grad`.
* `coordinator`: accepts gradients and answers `take_grad` calls, using only the gradients' metadata.
* `shard`: holds the rows of gradients and does the arithmetic.
* `tables`: a shard's part of the tables that `gradquorum.Parameters` stores and trains.
* `protocol`, `cluster`, `options`: messages, access to Ray, and `gradquorum.ray.Target`.

After each `take_grad`, the coordinator stores a copy of its state on every shard. When an actor dies, the accumulator
rolls back to that state. Workers must then resend the gradients that `take_grad` has not returned yet. A *durable*
accumulator instead saves every change to a checkpoint file, so it rolls back to that file and loses nothing. The period
between two rollbacks is an *incarnation*.

`protocol.messages` describes the path of a gradient. `protocol.parameters` describes the path of a parameter update.
"""
