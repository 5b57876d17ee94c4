"""The parts of `SyncReplicasOptimizer` that its two implementations share.

A *replica* is a copy of the model that computes gradients. The sibling package `session` is for replicas that share one
`tf.Session`. The sibling package `cluster` is for replicas that use TensorFlow's parameter servers.

* `replica`: the interface that `session.replica` and `cluster.replica` implement.
* `ops`: helpers that build local variables and conditional operations.
* `update`: builds the wrapped optimizer's update, which runs only after enough gradients have arrived.
* `watchdog`: logs why a training step is blocked.
"""
