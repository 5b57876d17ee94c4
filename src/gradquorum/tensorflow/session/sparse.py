"""The sparse backend in TensorFlow 1 graphs: the operations that connect the gate to a `TicketStore`.

An error or a timeout can end a run between any two operations. So they pass along a run token (see `callbacks`), whose
mark and release tell the store how far the run got.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from gradquorum.api.argument_types import DTypeLike, TensorLike
from gradquorum.core.inputs.arrays import as_integer
from gradquorum.core.inputs.specs import Reduction, SparseSpec
from gradquorum.tensorflow.backend import AbstractBackend, GradientTensors, as_step_tensor, plain_step
from gradquorum.tensorflow.callbacks.delivery import deliver, keep_in_function
from gradquorum.tensorflow.callbacks.run_finalizers import mark
from gradquorum.tensorflow.session.tickets import open_store
from gradquorum.tensorflow.session.tracking import session_number

_GATE_DTYPE = tf.float16


class SessionSparseBackend(AbstractBackend):
    """Builds the operations of one accumulator. Each session that runs them gets its own gate."""

    def __init__(
        self, dtype: DTypeLike, shape: tf.TensorShape, shared_name: str | None, name: str, reduction_type: Reduction
    ) -> None:
        spec = SparseSpec(dtype, shape, reduction_type)
        container = tf.compat.v1.get_default_graph()._container  # noqa: SLF001  # TensorFlow has no getter
        with tf.init_scope():  # get the session's graph, not that of a branch or loop inside it
            graph = tf.compat.v1.get_default_graph()
        self._store = open_store(spec, graph, container, shared_name)
        self._dtype = tf.as_dtype(spec.dtype)
        self.reference = tf.raw_ops.SparseConditionalAccumulator(
            dtype=_GATE_DTYPE,
            shape=tf.TensorShape([None, *spec.shape[1:]] if spec.shape else None),
            shared_name=shared_name or "",
            reduction_type="SUM",
            name=name,
        )
        self._gate = session_number(self.reference)
        """A tensor with a unique number for each session. The store uses this number to identify the session's gate."""

    def apply(self, gradient: Sequence[object], local_step: TensorLike | None, name: str | None) -> tf.Operation:
        tensors = GradientTensors.of(gradient, self._dtype)
        step = as_step_tensor("local_step", local_step)
        with tf.compat.v1.name_scope(name or "SparseAccumulatorApplyGradient") as scope:
            offer = functools.partial(self._offer, has_shape=tensors.has_shape)
            inputs = [self._gate, *tensors[:3], step]
            ticket, row, token = tf.numpy_function(offer, inputs, [tf.int64, _GATE_DTYPE, tf.int64])
            with tf.control_dependencies([ticket]):
                before = self.num_accumulated("before")
            with tf.control_dependencies([before]):
                passed = tf.raw_ops.SparseAccumulatorApplyGradient(
                    handle=self.reference,
                    local_step=tf.reshape(step, []),
                    gradient_indices=tf.reshape(ticket, [1]),
                    gradient_values=row,
                    gradient_shape=tf.constant([], tf.int64),
                    has_known_shape=False,
                    name="gate",
                )
            with tf.control_dependencies([passed]):
                seems_dropped = self.num_accumulated("after") <= before
            # Only a dropped gradient needs a second callback, which frees it. The callback must be stateless: in a
            # function, later stateful operations would otherwise depend on it, and be skipped with it.
            counted, dropped = tf.raw_ops.Switch(data=ticket, pred=seems_dropped)
            dropped = tf.numpy_function(self._drop, [self._gate, dropped], tf.int64, stateful=False)
            with tf.control_dependencies([tf.raw_ops.Merge(inputs=[counted, dropped])[0]]):
                marked = mark(token)
            keep_in_function(marked)
            return tf.group(marked, name=scope)

    def take(self, num_required: TensorLike, name: str | None) -> Sequence[tf.Tensor]:
        with tf.compat.v1.name_scope(name or "SparseAccumulatorTakeGradient") as scope:
            begin = [self._gate, _as_number(num_required)]
            number, has_round, token = tf.numpy_function(self._begin_take, begin, [tf.int64, tf.bool, tf.int64])
            # `has_round` is true if an interrupted `take_grad` left gradients behind. We then return those gradients,
            # and skip the gate. `Switch` and `Merge` are the low-level operations behind `tf.cond`.
            waits, none = tf.raw_ops.Switch(data=tf.zeros([0], tf.int64), pred=tf.reshape(has_round, []))
            with tf.control_dependencies([tf.identity(waits)]):  # runs only if `has_round` is false
                tickets, _, _ = tf.raw_ops.SparseAccumulatorTakeGradient(
                    handle=self.reference, num_required=num_required, dtype=_GATE_DTYPE, name="gate"
                )
            tickets, _ = tf.raw_ops.Merge(inputs=[tickets, none])
            dtypes = [tf.int64, self._dtype, tf.int64]
            merged = tf.numpy_function(self._merge_take, [self._gate, number, tickets], dtypes)
            return deliver(token, merged, scope)

    def num_accumulated(self, name: str) -> tf.Tensor:
        return tf.raw_ops.AccumulatorNumAccumulated(handle=self.reference, name=name)

    def set_global_step(self, step: TensorLike, name: str | None) -> tf.Operation:
        step = as_step_tensor("new_global_step", step)
        return tf.raw_ops.AccumulatorSetGlobalStep(handle=self.reference, new_global_step=step, name=name)

    # Called by operations

    def _offer(
        self,
        gate: np.int64,
        indices: NDArray[Any],
        values: NDArray[Any],
        shape: NDArray[np.int64],
        step: np.int64,
        *,
        has_shape: bool,
    ) -> list[np.int64 | NDArray[Any]]:
        """Store a gradient. Return its ticket, the dummy row to apply to the gate, and a token."""
        offered = self._store.offer(int(gate), indices, values, shape if has_shape else None, plain_step(step))
        return [np.int64(offered.ticket), offered.row, offered.token]

    def _drop(self, gate: np.int64, ticket: np.int64) -> np.int64:
        """Tell the store that the gate seems to have dropped a ticket. Return the ticket, or this call is pruned."""
        self._store.drop(int(gate), int(ticket))
        return ticket

    def _begin_take(self, gate: np.int64, num_required: np.int32) -> list[np.generic | NDArray[np.int64]]:
        begun = self._store.begin_take(int(gate), as_integer("num_required", num_required))
        return [np.int64(begun.number), np.bool_(begun.has_round), begun.token]

    def _merge_take(self, gate: np.int64, number: np.int64, tickets: NDArray[np.int64]) -> list[NDArray[Any]]:
        return self._store.merge_take(int(gate), int(number), tickets)


def _as_number(num_required: TensorLike) -> tf.Tensor:
    """Convert `num_required` to int32, or return 0 if it is invalid, leaving it to the gate to raise the error."""
    try:
        return tf.convert_to_tensor(num_required, tf.int32)
    except (TypeError, ValueError):
        return tf.constant(0)
