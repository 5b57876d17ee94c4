"""TensorFlow operations that call back into Python. The sibling packages `eager` and `session` build on them.

A *run* is one `Session.run` or `tf.function` call. It may be canceled while Python computes the mean gradient.

* `run_finalizers`: tells Python when a run has ended.
* `delivery`: passes the mean from Python to the graph, and sets a flag if it arrives.
* `pending_takes`: puts the gradients back into the accumulator if the mean never arrives.
* `operations`: the operations of an accumulator whose state is outside TensorFlow.
"""
