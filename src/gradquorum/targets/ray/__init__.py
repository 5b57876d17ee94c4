"""Accumulators on a Ray cluster.

One actor, the *coordinator*, manages an accumulator. Other actors, the *shards*, hold and combine the gradients' rows.

Each layer imports only from the layers below it:

* `client`: runs in the processes that call `apply_grad` and `take_grad`.
* `coordinator`: accepts gradients and answers `take_grad` calls, using only the gradients' metadata.
* `shard`: holds the rows of gradients and does the arithmetic.
* `tables`: a shard's part of the tables that `gradquorum.Parameters` stores and trains.
* `direct`: TCP connections that carry the calls of a step, in place of Ray's calls.
* `protocol`, `cluster`, `options`: messages, access to Ray, and `gradquorum.ray.Target`.

After each `take_grad`, the coordinator stores a copy of its state on every shard. When an actor dies, the accumulator
rolls back to that state. Workers must then resend the gradients that `take_grad` has not returned yet. A *durable*
accumulator instead saves every change to a checkpoint file, so it rolls back to that file and loses nothing. The period
between two rollbacks is an *incarnation*.

Other terms used in this package:

* Calls pass `seen`, the latest incarnation that the client knows of. If it has ended, the reply is `Aborted`.
* A round's *serial* is its number within the incarnation.
* An *offer* is the metadata of one gradient.
* A *block* is one member's rows from one gradient, or the sum of several such blocks.
* A *stamp* identifies an update of the tables on the shards, so that a lookup can wait for that update.
* Any process that has created a `Parameters` object for the tables is a chief, so there can be several.

`protocol.messages` describes the path of a gradient. `protocol.parameters` describes the path of a parameter update.
"""
