"""Reports a `tf.function` that calls into Python, and is compiled with XLA or exported as a SavedModel."""

from __future__ import annotations

import warnings

import tensorflow as tf

from gradquorum.core.values.text import printable
from gradquorum.tensorflow import _compat
from gradquorum.tensorflow.callbacks.ordering import keep_in_order


def note_callback(name: str) -> None:
    """Record that the functions being traced call the accumulator `name`.

    Their calls then keep program order, and exporting one of them warns.

    Raises:
        tf.errors.InvalidArgumentError: one of the functions has ``jit_compile=True``. XLA raises the same class.
        ImportError: this TensorFlow cannot keep the calls in order.
    """
    name = printable(name)
    if _compat.is_compiled_by_xla():
        raise tf.errors.InvalidArgumentError(
            None,
            None,
            f"{name}: an accumulator cannot be used in a function with jit_compile=True, because XLA cannot call "
            "Python. Compile only the gradient: compute it in an inner tf.function(jit_compile=True), and use the "
            "accumulator outside that function. In Keras, pass jit_compile=False to model.compile",
        )
    if not tf.inside_function():
        return
    _compat.FUNCTIONS.require()
    graph = tf.compat.v1.get_default_graph()
    while isinstance(graph, _compat.FuncGraph):
        keep_in_order(graph)
        if _compat.EXPORT_WARNING.check() and getattr(graph, _compat.SAVEABLE) is True:
            setattr(graph, _compat.SAVEABLE, _SaveableWithWarning(name))
        graph = graph.outer_graph


class _SaveableWithWarning:
    """A true value for `FuncGraph.saveable`.

    TensorFlow tests that flag when it exports the function, and when it traces a caller of the function. In both cases
    it may reuse an earlier trace, so that none of our other code runs. There is no public hook.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __bool__(self) -> bool:
        if tf.inside_function():
            note_callback(self._name)
        elif _compat.is_exporting():
            warnings.warn(
                f"{self._name}: the SavedModel has a function that uses this accumulator. That function calls Python, "
                "so it will fail in any other process. Export only functions that use no accumulator, and save the "
                "training state with tf.train.Checkpoint",
                stacklevel=1,  # With one location, Python shows the warning once for all of the model's functions.
            )
        return True
