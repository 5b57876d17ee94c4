"""The native kernels, which `cpp/bind/keras.cpp` defines as operations of TensorFlow, and whether they are in use."""

import functools
import importlib.util
import platform
from collections.abc import Callable, Sequence

import tensorflow as tf

from gradquorum.core.system.support import is_linux
from gradquorum.keras import _compat

is_enabled = False
"""Whether table functions use the native kernels. Only `enable_if` sets this."""
_has_failed = False


def why_unavailable() -> str | None:
    """Return why this process has only the stock operations, or None."""
    if not is_linux() or platform.machine() != "x86_64":
        return "the native kernels need Linux on x86-64"
    if importlib.util.find_spec("gradquorum._native") is None:
        return "gradquorum was installed without a C++ compiler"
    try:
        _prefix()
    except ImportError as error:
        return f"gradquorum's extension cannot be imported: {error}"
    except RuntimeError as error:
        return f"TensorFlow {tf.__version__} {error}; version 2.22.1 has all that is needed"
    return "the native kernels failed the self-check" if _has_failed else None


def enable_if(check: Callable[[], bool]) -> bool:
    """Return whether a check passes on the native kernels, or else on the stock operations. Then use those."""
    global is_enabled, _has_failed
    if why_unavailable():
        return check()
    was_enabled, is_enabled = is_enabled, True
    if check():
        return True
    is_enabled = False
    _has_failed = check()  # If both fail, the native kernels are not the cause.
    is_enabled = was_enabled and not _has_failed
    return _has_failed


def add_operation(name: str, dtype: tf.DType, inputs: Sequence[tf.Tensor]) -> tf.Operation | None:
    """Run a native kernel, or add a call of it to the current trace. The last input is the key of its weights."""
    operation, inputs = f"{_prefix()}_{dtype.name}_{name}", [*inputs, tf.constant(_num_threads(), tf.int64)]
    if tf.executing_eagerly():
        _compat.execute(operation, inputs)
        return None
    dtypes = tf.compat.v1.AttrValue(list={"type": [one.dtype.as_datatype_enum for one in inputs]})
    return tf.compat.v1.get_default_graph().create_op(operation, inputs, attrs={"T": dtypes})


def key_of(weights: tf.Variable) -> tf.Tensor:
    """Return the key under which the native kernels count their updates of a variable."""
    return tf.constant(id(weights), tf.int64)


def counter(weights: tf.Variable) -> Callable[[], int]:
    """Return a function that counts the native updates of a variable from now on, without keeping it alive."""
    if why_unavailable():
        return lambda: 0
    from gradquorum._native import num_keras_updates

    total = functools.partial(num_keras_updates, id(weights))
    start = total()
    return lambda: total() - start


def why_stock(count: Callable[[], int]) -> str | None:
    """Return why a `counter` has seen no update, or None if it has seen one."""
    if count():
        return None
    return why_unavailable() or (
        "no update has run yet, or TensorFlow has not swapped them in; keep its graph optimizer on, give the "
        "learning rate the static shape [], and in a tf.function loop over iter(dataset)"
    )


@functools.cache
def _prefix() -> str:
    from gradquorum._native import define_keras_operations

    return define_keras_operations()


def _num_threads() -> int:
    """Return how many threads TensorFlow gives to one operation."""
    return _compat.num_threads(tf.config.threading.get_intra_op_parallelism_threads(), "TF_NUM_INTRAOP_THREADS")
