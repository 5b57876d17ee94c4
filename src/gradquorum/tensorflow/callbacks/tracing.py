"""Reports a `tf.function` that calls into Python, and is compiled with XLA or exported as a SavedModel.

TensorFlow has no public hook for either. If it renames the two private names that we look for, `compile_with_xla` and
`_saveable`, only these reports are lost.
"""

from __future__ import annotations

import traceback
import warnings

import tensorflow as tf
from tensorflow.python.saved_model.save_context import in_save_context


def note_callback(name: str) -> None:
    """Record that the functions being traced call the accumulator `name`, so that exporting one of them warns.

    Raises:
        tf.errors.InvalidArgumentError: one of the functions has ``jit_compile=True``. XLA raises the same class.
    """
    if _is_traced_for_xla():
        raise tf.errors.InvalidArgumentError(
            None,
            None,
            f"{name}: an accumulator cannot be used in a function with jit_compile=True, because XLA cannot call "
            "Python. Compile only the gradient: compute it in an inner tf.function(jit_compile=True), and use the "
            "accumulator outside that function. In Keras, pass jit_compile=False to model.compile",
        )
    graph = tf.compat.v1.get_default_graph()
    while isinstance(graph, tf.__internal__.FuncGraph):
        if getattr(graph, "_saveable", None) is True:
            graph._saveable = _SaveableWithWarning(name)  # noqa: SLF001
        graph = graph.outer_graph


def _is_traced_for_xla() -> bool:
    # TensorFlow's XLA context cannot tell us this: every thread sees it while any thread runs a compiled function.
    return any(
        frame.f_locals.get("compile_with_xla")
        for frame, _ in traceback.walk_stack(None)
        if "compile_with_xla" in frame.f_code.co_freevars
    )


class _SaveableWithWarning:
    """A true value for `FuncGraph.saveable`.

    TensorFlow tests that flag when it exports the function, and when it traces a caller of the function. In both cases
    it may reuse an earlier trace, so that none of our other code runs.
    """

    def __init__(self, name: str) -> None:
        self._name = name

    def __bool__(self) -> bool:
        if tf.inside_function():
            note_callback(self._name)
        elif in_save_context():
            warnings.warn(
                f"{self._name}: the SavedModel has a function that uses this accumulator. That function calls Python, "
                "so it will fail in any other process. Export only functions that use no accumulator, and save the "
                "training state with tf.train.Checkpoint",
                stacklevel=1,  # With one location, Python shows the warning once for all of the model's functions.
            )
        return True
