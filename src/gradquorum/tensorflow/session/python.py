"""The sparse backend with the store in Python: the operations that connect the gate to a `TicketStore`.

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

from gradquorum.api.argument_types import TensorLike
from gradquorum.core.inputs.arrays import as_integer
from gradquorum.tensorflow.backend import GradientTensors, as_step_tensor, plain_step
from gradquorum.tensorflow.callbacks.delivery import deliver, keep_in_function
from gradquorum.tensorflow.callbacks.run_finalizers import mark
from gradquorum.tensorflow.session.gated import GATE_DTYPE, AbstractGatedBackend, as_number
from gradquorum.tensorflow.session.tickets import TicketStore
from gradquorum.tensorflow.session.tracking import session_number


class PythonBackend(AbstractGatedBackend):
    """Connects the gate to a `TicketStore`."""

    def __init__(self, store: TicketStore, shared_name: str | None, name: str) -> None:
        super().__init__(store.spec, shared_name, name)
        self._store = store
        self._gate = session_number(self.reference, is_shared=bool(shared_name))
        """A tensor with a unique number for each session. The store uses this number to identify the session's gate."""

    def apply(self, gradient: Sequence[object], local_step: TensorLike | None, name: str | None) -> tf.Operation:
        tensors = GradientTensors.of(gradient, self._dtype)
        step = as_step_tensor("local_step", local_step)
        with tf.compat.v1.name_scope(name or "SparseAccumulatorApplyGradient") as scope:
            offer = functools.partial(self._offer, has_shape=tensors.has_shape)
            inputs = [self._gate, *tensors[:3], step]
            # The gate must see the same step as the store, but the input may be a changing variable.
            ticket, row, token, step = tf.numpy_function(offer, inputs, [tf.int64, GATE_DTYPE, tf.int64, tf.int64])
            before, after = self._pass_gate(tf.reshape(ticket, [1]), row, step)
            # Only a dropped gradient needs a second callback, which frees it. The callback must be stateless: in a
            # function, later stateful operations would otherwise depend on it, and be skipped with it.
            counted, dropped = tf.raw_ops.Switch(data=ticket, pred=after <= before)
            dropped = tf.numpy_function(self._drop, [self._gate, dropped], tf.int64, stateful=False)
            with tf.control_dependencies([tf.raw_ops.Merge(inputs=[counted, dropped])[0]]):
                marked = mark(token)
            keep_in_function(marked)
            return tf.group(marked, name=scope)

    def take(self, num_required: TensorLike, name: str | None) -> Sequence[tf.Tensor]:
        with tf.compat.v1.name_scope(name or "SparseAccumulatorTakeGradient") as scope:
            begin = [self._gate, as_number(num_required)]
            number, has_round, token = tf.numpy_function(self._begin_take, begin, [tf.int64, tf.bool, tf.int64])
            tickets = self._await_tickets(num_required, tf.reshape(has_round, []), tf.zeros([0], tf.int64))
            dtypes = [tf.int64, self._dtype, tf.int64]
            merged = tf.numpy_function(self._merge_take, [self._gate, number, tickets], dtypes)
            return deliver(token, merged, scope)

    def expose(self) -> None:
        self._store.is_exposed = True

    def _note_step(self, step: tf.Tensor) -> tf.Operation:
        return tf.numpy_function(self._store_step, [self._gate, step], [])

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
        """Store a gradient. Return its ticket, the dummy row to apply to the gate, a token and the step."""
        offered = self._store.offer(int(gate), indices, values, shape if has_shape else None, plain_step(step))
        return [np.int64(offered.ticket), offered.row, offered.token, step]

    def _drop(self, gate: np.int64, ticket: np.int64) -> np.int64:
        """Tell the store that the gate seems to have dropped a ticket. Return the ticket, or this call is pruned."""
        self._store.drop(int(gate), int(ticket))
        return ticket

    def _store_step(self, gate: np.int64, step: np.int64) -> None:
        self._store.note_step(int(gate), int(step))

    def _begin_take(self, gate: np.int64, num_required: np.int32) -> list[np.generic | NDArray[np.int64]]:
        begun = self._store.begin_take(int(gate), as_integer("num_required", num_required))
        return [np.int64(begun.number), np.bool_(begun.has_round), begun.token]

    def _merge_take(self, gate: np.int64, number: np.int64, tickets: NDArray[np.int64]) -> list[NDArray[Any]]:
        return self._store.merge_take(int(gate), int(number), tickets)
