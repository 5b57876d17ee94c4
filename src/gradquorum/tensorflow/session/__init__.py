"""The accumulators and the optimizer for a TensorFlow 1 graph that runs in this process.

We average sparse gradients in Python, in a `tf.numpy_function`. Such a function cannot be canceled, and cannot raise
most of TensorFlow's errors. So `take_grad` does not wait for the quorum in Python. It waits in a small built-in
TensorFlow accumulator, the *gate*. The gate also counts gradients and drops stale ones.

Each gradient stays in Python, and gets a unique number, the *ticket*. The gate is a sparse accumulator. In place of the
gradient, it receives one dummy row whose id is the ticket. So the row ids that the gate's `take_grad` returns are the
accepted tickets. We then average or sum the gradients with those tickets.

* `tracking`: identifies the session that runs an operation.
* `tickets`: stores each gradient in Python until `take_grad` uses it or the gate drops it.
* `gates`: tracks each session's gate, to infer which gradients it has dropped.
* `sparse`, `dense`: implement the sparse and the dense accumulator.
* `server_wait`: implements the wait in `take_grad` for an accumulator that processes share through a
  `gradquorum.Server`. This case needs no gate.
* `protocol`, `replica`: `SyncReplicasOptimizer` for workers that are threads and share one session.
"""
