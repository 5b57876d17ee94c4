"""The accumulators and the optimizer for a TensorFlow 1 graph that runs in this process.

A `tf.numpy_function` cannot be cancelled, and cannot raise most of TensorFlow's errors. So a sparse accumulator uses a
small TensorFlow accumulator, the *gate*, to count gradients, to drop stale ones and to wait. For each gradient, the
gate receives only a unique row id, the *ticket*. The values stay in Python. The gate's `take_grad` returns the accepted
tickets, and we merge the gradients that belong to them.

* `tracking`: identifies the session that runs an operation.
* `gates`, `tickets`: hold the values of the gradients until they are taken or dropped.
* `sparse`, `dense`: the two accumulators.
* `server_wait`: lets `take_grad` wait for an accumulator on a `gradquorum.Server`, which needs no gate.
* `protocol`, `replica`: `SyncReplicasOptimizer` for replicas that share one session.
"""
