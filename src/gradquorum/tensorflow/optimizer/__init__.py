"""The parts of `SyncReplicasOptimizer` that its two implementations share.

* `replica`: the interface that `session.replica` and `cluster.replica` implement.
* `ops`: helpers that build local variables and conditional operations.
* `update`: builds the wrapped optimizer's update, which runs only after enough gradients have arrived.
* `watchdog`: logs why a training step is blocked.
"""
