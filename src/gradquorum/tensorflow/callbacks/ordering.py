"""Keeps an accumulator's operations in program order in a `tf.function`, across conditionals, loops and calls.

TensorFlow orders the stateful operations that share a resource. Those without any, such as our callbacks, share an
imaginary one. A `tf.cond` that uses a variable has a resource, and so could overtake an earlier `apply_grad`. We give
such an operation the imaginary resource too, if it contains a callback. A real resource would make exports fail.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterator, MutableSet

import tensorflow as tf

from gradquorum.tensorflow import _compat

_FUNCTIONAL_OPERATIONS = "If", "Case", "While", "StatefulPartitionedCall", "ReduceDataset"

_ordered_graphs: weakref.WeakSet[tf.Graph] = weakref.WeakSet()


def keep_in_order(graph: tf.Graph) -> None:
    """Order the operations that run this function's graph with the callbacks around them."""
    _ordered_graphs.add(graph)


def _called_graphs(op: tf.Operation) -> Iterator[tf.Graph]:
    for attribute in op.node_def.attr.values():
        for reference in attribute.func, *attribute.list.func:
            if function := _compat.function_named(op.graph, reference.name):
                yield function.graph


def _order_accumulator_calls(op: tf.Operation, reads: MutableSet[object], writes: MutableSet[object]) -> bool:
    """Add to the resources that an operation writes, and return whether they have changed."""
    if op.type not in _FUNCTIONAL_OPERATIONS or op.graph not in _ordered_graphs or _compat.IMAGINARY_RESOURCE in writes:
        return False
    # AutoGraph may put the body of a loop over a dataset into an earlier stage, which `ReduceDataset` does not name.
    if op.type != "ReduceDataset" and not any(graph in _ordered_graphs for graph in _called_graphs(op)):
        return False
    writes.add(_compat.IMAGINARY_RESOURCE)
    return True


if _compat.FUNCTIONS.is_available:
    _compat.register_resource_resolver(_order_accumulator_calls)
