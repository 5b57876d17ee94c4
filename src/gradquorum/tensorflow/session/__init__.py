"""The accumulators and the optimizer for a TensorFlow 1 graph that runs in this process.

A kernel of ours cannot be canceled. So `take_grad` waits for the quorum in a small stock accumulator, the *gate*. The
gate also counts gradients and drops stale ones.

Each gradient stays in a *store*, and gets a unique number, the *ticket*. The gate is a sparse accumulator. In place of
the gradient, it receives one dummy row whose id is the ticket. So the row ids that the gate's `take_grad` returns are
the accepted tickets. We then average or sum the gradients with those tickets.

The *native store* is in C++, and takes float32 and float64. The store in Python takes everything else, and is the
oracle in tests.

* `tracking`: identifies the session that runs an operation.
* `gated`: builds the gate's operations.
* `native`: connects the gate to the native store.
* `python`: connects the gate to the store in Python, which is `tickets` with the records of `gates`.
* `sparse`, `dense`: create the backend of the sparse and the dense accumulator.
* `server_wait`: implements the wait in `take_grad` for an accumulator that processes share through a
  `gradquorum.Server`. This case needs no gate.
* `protocol`, `replica`: `SyncReplicasOptimizer` for workers that are threads and share one session.
* `ended_threads`: releases a step of that optimizer if the other workers' threads have ended.
"""
