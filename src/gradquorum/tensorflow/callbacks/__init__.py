"""TensorFlow operations that call back into Python. The sibling packages `eager` and `session` build on them.

A *run* is one `Session.run` or `tf.function` call.

* `run_finalizers`: tells Python when a run has ended.
* `delivery`: records that a run has received the result of `take_grad` from Python.
* `pending_takes`: puts the gradients back into the accumulator if a run ends before it has received that result.
* `operations`: the operations of an accumulator whose state is outside TensorFlow.
"""
