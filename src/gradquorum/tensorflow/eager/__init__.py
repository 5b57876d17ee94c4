"""The TensorFlow accumulators for eager mode and `tf.function`. Each wraps an ordinary gradquorum accumulator.

* `function_wait`: lets `take_grad` in a `tf.function` wait without blocking a thread.
* `checkpoint`: stores the wrapped accumulator in a `tf.train.Checkpoint`.
* `containers`: finds the accumulators that a model holds in lists, dicts and other objects.
* `backend`: calls the wrapped accumulator directly, or builds operations while a `tf.function` is traced.
"""
