"""The TensorFlow accumulators for eager mode and `tf.function`. Each wraps an ordinary gradquorum accumulator.

* `function_wait`: lets `take_grad` in a `tf.function` wait without blocking a thread.
* `checkpoint`: stores the wrapped accumulator in a `tf.train.Checkpoint`.
* `changed_models`: rejects pending gradients that were restored into a model with other accumulators.
* `containers`: reads a model's lists, tuples and dicts safely.
* `keras_layers`: finds the accumulators in a Keras 3 layer's containers.
* `wrappers`: skips the accumulators in containers that TensorFlow cannot save, and warns of those that are left out.
* `saved_models`: keeps accumulators out of a SavedModel.
* `backend`: calls the wrapped accumulator directly, or builds operations while a `tf.function` is traced.
"""
