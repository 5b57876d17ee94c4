"""TensorFlow operations that call back into Python. The sibling packages `eager` and `session` build on them.

A *run* is one `Session.run` or `tf.function` call. It may be canceled while Python computes the mean gradient.

* `run_finalizers`: tells Python when a run has ended.
* `delivery`: passes the mean from Python to the graph, and records that the mean has arrived.
* `pending_takes`: puts the gradients back into the accumulator if the mean never arrives.
* `operations`: builds the operations that call a gradquorum accumulator from a graph.
"""
