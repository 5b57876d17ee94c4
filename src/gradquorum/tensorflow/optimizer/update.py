"""Builds the update operation of `SyncReplicasOptimizer`, which must not run until enough gradients have arrived.

The chief runs a graph that both waits for the gradients and applies them. Some parts of an update, such as the decay of
Adam's moments, do not depend on a gradient. TensorFlow would run those parts immediately, but they must wait too.

A control dependency around the wrapped optimizer would delay those parts. But it would also block everything else that
the optimizer builds, such as the initializers of its variables, or a learning rate that the program fetches. So the
wrapped optimizer builds its operations without the dependency. We then copy only the operations that the update needs,
and add the dependency to the copy. The chief runs the copy.
"""

from __future__ import annotations

import contextlib
import graphlib
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator

import tensorflow as tf

from gradquorum.tensorflow import _compat
from gradquorum.tensorflow.optimizer.replica import Means
from gradquorum.tensorflow.placement import on_device


def build_delayed(build: Callable[[Means], tf.Operation | tf.Tensor], means: Means, is_full: tf.Tensor) -> tf.Operation:
    """Call `build` to create the update, and return a copy of the update in which nothing runs before `is_full`.

    `is_full` is a tensor whose evaluation waits for a quorum of gradients. `means` are the mean gradients by variable
    name.

    Evaluating `means` empties the accumulators. If the operations from `build` used `means`, a program that fetched one
    of them would consume the chief's gradients. So `build` gets placeholders, and only the copy uses `means`.
    """
    graph = is_full.graph
    replacements: dict[tf.Operation, tf.Tensor] = {}

    def as_placeholder(tensor: tf.Tensor | None) -> tf.Tensor | None:
        if tensor is None or tensor.op.type == "Const":
            return tensor
        with on_device(tensor.device):
            placeholder = tf.compat.v1.placeholder(tensor.dtype, tensor.shape, "mean_that_only_the_chief_can_compute")
        replacements[placeholder.op] = tensor
        return placeholder

    with tf.control_dependencies(None):
        placeholders = tf.nest.map_structure(as_placeholder, means, expand_composites=True)
        num_old = len(graph.get_operations())
        update = tf.group(build(placeholders))
        # An operation without inputs is a constant or a resource handle. It reads no state, so it needs no delay.
        # The copy uses such operations directly.
        copyable = {op for op in graph.get_operations()[num_old:] if _predecessors(op)}
        copies = _copy(ancestors([update], copyable), replacements, is_full)
        with tf.control_dependencies([is_full]):
            return tf.group(copies.get(update, update))


def ancestors(ops: Iterable[tf.Operation], within: Container[tf.Operation] | None = None) -> list[tf.Operation]:
    """Return these operations and all that they depend on. With `within`, follow only paths inside that set."""
    found: dict[tf.Operation, None] = {}
    pending = list(ops)
    while pending:
        op = pending.pop()
        if op not in found and (within is None or op in within):
            found[op] = None
            pending += _predecessors(op)
    return list(found)


def _predecessors(op: tf.Operation) -> list[tf.Operation]:
    return [*(tensor.op for tensor in op.inputs), *op.control_inputs]


def _closes_loop(op: tf.Operation) -> bool:
    """Return whether an operation is a *back edge*, which feeds the next iteration of a TensorFlow 1 while loop."""
    return op.type in ("NextIteration", "RefNextIteration")


def _copy(
    ops: list[tf.Operation], replacements: dict[tf.Operation, tf.Tensor], first: tf.Tensor
) -> dict[tf.Operation, tf.Operation]:
    """Copy operations so that they run after `first`, and replace placeholders. Return each operation's copy."""
    members = set(ops)
    parents = {op: [each for each in _predecessors(op) if each in members and not _closes_loop(each)] for op in ops}
    copies: dict[tf.Operation, tf.Operation] = {}

    def copy_of(tensor: tf.Tensor) -> tf.Tensor:
        if tensor.op in copies:
            return copies[tensor.op].outputs[tensor.value_index]
        return replacements.get(tensor.op, tensor)

    for op in graphlib.TopologicalSorter(parents).static_order():
        # A loop's back edge has no copy yet. Use the loop's initial value for now, and connect the back edge below.
        inputs = [copy_of(op.inputs[0] if _closes_loop(tensor.op) else tensor) for tensor in op.inputs]
        dependencies = [copies.get(each, replacements.get(each, each)) for each in op.control_inputs]
        if not parents[op]:
            dependencies.append(first)
        with on_device(op.device), tf.control_dependencies(dependencies):
            copies[op] = op.graph.create_op(op.type, inputs, name=f"delayed/{op.name}", attrs=dict(op.node_def.attr))
    for op in ops:
        for index, tensor in enumerate(op.inputs):
            if _closes_loop(tensor.op):
                copies[op]._update_input(index, copy_of(tensor))  # noqa: SLF001  # No public call can close a cycle.
    return copies


def apply_averages(averages: tf.train.ExponentialMovingAverage, variables: Iterable[tf.Variable]) -> tf.Operation:
    """Update each variable's moving average on the variable's own device.

    Averaging on another device would send the whole variable over the network, and might read it before it is updated.
    """
    by_device = defaultdict(list)
    for variable in variables:
        by_device[variable.device if isinstance(variable, tf.Variable) else ""].append(variable)
    updates = []
    for device, own in by_device.items():
        with tf.device(device):
            updates.append(averages.apply(own))
    return tf.group(updates)


@contextlib.contextmanager
def without_deduplication(optimizer: tf.compat.v1.train.Optimizer) -> Iterator[None]:
    """Stop TensorFlow's `Optimizer` from summing the rows of duplicate ids. The ids of a mean are already unique."""
    base = tf.compat.v1.train.Optimizer
    with contextlib.ExitStack() as undo:
        # Keep the summing if a subclass overrides `apply_gradients`, because the override could add duplicate ids.
        if getattr(optimizer.apply_gradients, "__func__", None) is base.apply_gradients and _compat.UNIQUE_IDS.check():
            for summing, name in _compat.SUMMING_METHODS.items():
                if getattr(getattr(optimizer, summing), "__func__", None) is getattr(base, summing):
                    vars(optimizer)[summing] = getattr(optimizer, name)
                    undo.callback(vars(optimizer).pop, summing)
        yield
