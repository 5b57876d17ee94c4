"""TensorFlow operations that call back into Python. The sibling packages `eager` and `session` build on them.

TensorFlow does not tell Python functions when their run ends. To find out, one of our operations returns a small array,
the *run token*. TensorFlow holds the array until a later operation has used it or the run has ended. An operation can
also *mark* the token, by overwriting its value in place. The mark shows that the run got as far as that operation.

* `run_finalizers`: tells Python when a run has ended.
* `delivery`: passes the mean from Python to the graph, and records that the mean has arrived.
* `pending_takes`: puts the gradients back into the accumulator if the mean never arrives.
* `replicas`: lets a take inside `strategy.run` get the gradients of later replicas.
* `steps`: warns if the program's step has fallen behind the accumulator's.
* `tracing`: reports a function that is compiled with XLA or exported.
* `debugger`: stops a call under TensorFlow's debugger, which copies the run token.
* `operations`: builds the operations that call a gradquorum accumulator from a graph.
"""
