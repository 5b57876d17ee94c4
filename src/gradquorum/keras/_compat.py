"""The private names of Keras and TensorFlow that this package uses.

Except for one base class, each is looked up only when it is needed. So if a release drops one, the self-check fails,
and Keras's update runs.

This module omits the methods that our subclasses override, such as `_backend_apply_gradients`. It also omits one
optional name each in `report.py` and `switch.py`, which must work without TensorFlow.
"""

# ruff: noqa: SLF001

import contextlib
import os
import sys
import threading
import traceback
from collections.abc import Iterator, Sequence
from typing import TypeAlias

import keras
import tensorflow as tf
from tensorflow.python.ops.resource_variable_ops import BaseResourceVariable as BaseResourceVariable  # noqa: TID251

from gradquorum.core.system.cores import num_cores

Gradient: TypeAlias = tf.Tensor | tf.IndexedSlices
Variable: TypeAlias = keras.Variable | tf.Variable

# An optimizer's lists of slots, which have one entry for each variable.
ACCUMULATORS = "_accumulators"
MOMENTUMS = "_momentums"
VELOCITIES = "_velocities"
BUFFERS = "_accumulated_gradients"

WRITE_METHODS = (
    *("assign", "assign_add", "assign_sub", "batch_scatter_update", "_strided_slice_assign", "_restore_from_tensors"),
    *(f"scatter_{name}" for name in ("add", "sub", "mul", "div", "min", "max", "update")),
    *(f"scatter_nd_{name}" for name in ("add", "sub", "min", "max", "update")),
)
"""The methods that write to a `tf.Variable`."""

POOL_THREAD = "tf_Compute"
"""The system's name for the threads on which TensorFlow runs traced functions."""

UPDATE_METHODS = frozenset(
    {"update_step", "assign", "assign_add", "assign_sub", "_apply_weight_decay", "_clip_gradients"}
    | {f"_backend_{name}" for name in ("apply_gradients", "update_step")}
    | {f"_backend_{name}_gradient_accumulators" for name in ("increment", "reset")}
)
"""Our updates replace these methods, or change their arguments."""


def unwrap(variable: Variable) -> tf.Variable:
    """Return the TensorFlow variable. In early releases of Keras 3, a layer's weights are no `keras.Variable`s."""
    return variable if isinstance(variable, tf.Variable) else variable.value


def slot_of(optimizer: keras.Optimizer, slot_list: str, variable: Variable) -> keras.Variable:
    """Return a variable's entry in one of the lists of slots."""
    return getattr(optimizer, slot_list)[optimizer._get_variable_index(variable)]


def num_batches(optimizer: keras.Optimizer) -> keras.Variable:
    """Return the number of calls of `apply`. With accumulation, the public `iterations` counts rounds."""
    return optimizer._iterations


def add_to_buffers(optimizer: keras.Optimizer, grads: Sequence[Gradient], buffers: Sequence[keras.Variable]) -> None:
    """Accumulate gradients with Keras's code."""
    optimizer._backend_increment_gradient_accumulators(grads, buffers)


def clip(optimizer: keras.Optimizer, grads: Sequence[Gradient]) -> list[Gradient]:
    """Clip gradients with Keras's code."""
    return list(optimizer._clip_gradients(grads))


def decays(optimizer: keras.Optimizer, variable: Variable) -> bool:
    """Return False if the program has excluded a variable from weight decay."""
    return bool(optimizer._use_weight_decay(variable))


def decay(optimizer: keras.Optimizer, variables: Sequence[Variable]) -> None:
    """Apply weight decay with Keras's code."""
    optimizer._apply_weight_decay(variables)


def update(optimizer: keras.Optimizer, grads: Sequence[Gradient], variables: Sequence[Variable]) -> None:
    """Let Keras call `update_step` for each variable."""
    optimizer._backend_update_step(grads, variables, optimizer.learning_rate)


def is_distributed(variable: tf.Variable) -> bool:
    """Return whether a variable was created under a distribution strategy."""
    return bool(getattr(variable, "_distribute_strategy", None))


def is_under_xla() -> bool:
    """Return whether the function that is being traced will be compiled."""
    if tf.__internal__.get_enclosing_xla_context() is not None:  # noqa: TID251
        return True
    if tf.executing_eagerly():
        return False
    # TensorFlow reads the variables that a function returns after it has left that context.
    for frame, _ in traceback.walk_stack(sys._getframe()):  # noqa: TID251
        if frame.f_code.co_name == "_create_concrete_function":
            attributes = getattr(frame.f_locals.get("tracing_options"), "attributes", None)
            return bool(attributes and attributes.get("_XlaMustCompile"))
    return False


def without_gradient_tapes() -> contextlib.AbstractContextManager[None]:
    """Pause all tapes. The public API pauses only one's own."""
    from tensorflow.python.eager import record  # noqa: TID251

    pause: contextlib.AbstractContextManager[None] = record.stop_recording()
    return pause


def has_op_callbacks() -> bool:
    """Return whether a debugger, such as `enable_check_numerics`, adds operations to what is traced."""
    from tensorflow.python.eager import context  # noqa: TID251

    return bool(context.context().op_callbacks)


def eager_context() -> object | None:
    """Return what owns TensorFlow's devices, threads and functions, or None until it has started.

    Test suites replace it to reset TensorFlow.
    """
    from tensorflow.python.eager import context  # noqa: TID251

    current = context.context_safe()
    return current if getattr(current, "_initialized", True) else None


def num_threads(setting: int, variable: str) -> int:
    """Return the size of one of TensorFlow's pools, given its setting and the name of its environment variable."""
    text = os.environ.get(variable, "").strip()
    if not setting and text.isdecimal():
        setting = int(text)
    return setting if setting > 0 else num_cores()


def is_in_callback() -> bool:
    """Return whether code runs eagerly on a thread that Python has not started, as in a `tf.py_function`.

    That thread may be the only one on which TensorFlow runs traced functions, so a call of one could wait forever.
    """
    return isinstance(threading.current_thread(), threading._DummyThread) and tf.executing_eagerly()


def execute(operation: str, inputs: Sequence[tf.Tensor]) -> None:
    """Run an operation eagerly that has no Python wrapper and no output. Its attribute `T` lists the inputs' dtypes."""
    from tensorflow.python.eager import context, execute  # noqa: TID251

    dtypes = [one.dtype.as_datatype_enum for one in inputs]
    execute.execute(operation.encode(), 0, list(inputs), ("T", dtypes), context.context())


def is_called_for_saving() -> bool:
    """Return whether the function that asks was called by Keras's code that writes configs."""
    caller = sys._getframe(1).f_back  # noqa: TID251
    module = str(caller.f_globals.get("__name__")) if caller else ""
    return module.startswith(("keras.src.saving.", "keras.src.legacy.saving."))


def record_read(handle: tf.Tensor, value: tf.Tensor) -> None:
    """Tell the gradient tapes that a tensor is the value of a variable."""
    from tensorflow.python.eager import record  # noqa: TID251

    record.record_operation("ReadVariableOp", [value], [handle], lambda one: [one], lambda one: [one])


def traced_function() -> tf.Graph | None:
    """Return the graph of the function that is being traced, or None. Its branches and loops count as a part of it."""
    if tf.executing_eagerly() or not tf.inside_function():
        return None
    graph = tf.compat.v1.get_default_graph()
    while graph.is_control_flow_graph and graph.outer_graph.building_function:
        graph = graph.outer_graph
    return graph


def is_traced_before(first: tf.Operation, second: tf.Operation) -> bool:
    """Return whether an operation was added to its graph before another."""
    return bool(first._id < second._id)


def operation_types(graph: tf.Graph) -> set[str]:
    """Return the types of the operations in a graph, and in all functions that it calls, at any depth."""
    nested = {node.op for function in graph._functions.values() for node in function.cached_definition.node_def}
    return nested | {operation.type for operation in graph.get_operations()}


@contextlib.contextmanager
def outside_of_traces() -> Iterator[None]:
    """Run a block eagerly, and let it create variables even while a function is traced for the second time."""
    from tensorflow.python.ops.resource_variable_ops import default_variable_creator_v2  # noqa: TID251

    with tf.init_scope(), tf.variable_creator_scope(lambda _, **options: default_variable_creator_v2(**options)):
        yield
