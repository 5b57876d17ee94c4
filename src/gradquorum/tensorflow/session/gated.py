"""The gate's side of a sparse accumulator in a TensorFlow 1 graph, which is the same for both stores."""

from __future__ import annotations

from abc import abstractmethod
from typing import NamedTuple

import tensorflow as tf

from gradquorum.api.argument_types import TensorLike
from gradquorum.core.inputs.specs import SparseSpec
from gradquorum.tensorflow.backend import AbstractBackend, as_step_tensor
from gradquorum.tensorflow.session.gates import UNKNOWN_STEP
from gradquorum.tensorflow.session.tracking import beside

GATE_DTYPE = tf.float16


class Location(NamedTuple):
    """Where an accumulator is. Those with the same location and a `shared_name` share their state."""

    graph: tf.Graph
    """The session's graph, and not that of a branch or a loop inside it."""
    container: str
    shared_name: str | None

    @classmethod
    def current(cls, shared_name: str | None) -> Location:
        """Return the location of an accumulator that is created now."""
        container = tf.compat.v1.get_default_graph()._container  # noqa: SLF001  # TensorFlow has no getter
        with tf.init_scope():
            return cls(tf.compat.v1.get_default_graph(), container, shared_name)


class AbstractGatedBackend(AbstractBackend):
    """Builds the operations of one accumulator's gate. A subclass connects them to its store."""

    def __init__(self, spec: SparseSpec, shared_name: str | None, name: str) -> None:
        self._dtype = tf.as_dtype(spec.dtype)
        self.reference = tf.raw_ops.SparseConditionalAccumulator(
            dtype=GATE_DTYPE,
            shape=tf.TensorShape([None, *spec.shape[1:]] if spec.shape else None),
            shared_name=shared_name or "",
            reduction_type="SUM",
            name=name,
        )

    def num_accumulated(self, name: str) -> tf.Tensor:
        return tf.raw_ops.AccumulatorNumAccumulated(handle=self.reference, name=name)

    def set_global_step(self, step: TensorLike, name: str | None) -> tf.Operation:
        step = as_step_tensor("new_global_step", step)
        with beside(self.reference), tf.compat.v1.name_scope(name or "AccumulatorSetGlobalStep") as scope:
            # The gate and the store must get the same step. So a variable is copied, and concurrent runs take turns.
            step = tf.raw_ops.Snapshot(input=step)
            with tf.control_dependencies([step]):
                lock = tf.raw_ops.MutexLock(mutex=tf.raw_ops.MutexV2(shared_name="gradquorum/setting"))
            with tf.control_dependencies([lock]):
                forgotten = self._note_step(tf.constant(UNKNOWN_STEP, tf.int64))
            with tf.control_dependencies([forgotten]):
                scalar = tf.ensure_shape(step, [])  # The gate would crash the process on a vector.
                changed = tf.raw_ops.AccumulatorSetGlobalStep(handle=self.reference, new_global_step=scalar)
            with tf.control_dependencies([changed]):
                noted = self._note_step(step)
            with tf.control_dependencies([noted]):
                return tf.raw_ops.ConsumeMutexLock(mutex_lock=lock, name=scope)

    @abstractmethod
    def expose(self) -> None:
        """Stop relying on the step that the store has noted, because other operations may set the gate's step."""

    @abstractmethod
    def _note_step(self, step: tf.Tensor) -> tf.Operation:
        """Build an operation that tells the store the gate's step."""

    def _pass_gate(self, ticket: tf.Tensor, row: tf.Tensor, step: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        """Apply a ticket of shape `[1]` to the gate. Return the gate's count before and after that."""
        with tf.control_dependencies([ticket]):
            before = self.num_accumulated("before")
        with tf.control_dependencies([before]):
            passed = tf.raw_ops.SparseAccumulatorApplyGradient(
                handle=self.reference,
                local_step=step,
                gradient_indices=ticket,
                gradient_values=row,
                gradient_shape=ticket,  # It is ignored.
                has_known_shape=False,
                name="gate",
            )
        with tf.control_dependencies([passed]):
            return before, self.num_accumulated("after")

    def _await_tickets(self, num_required: TensorLike, has_round: tf.Tensor, otherwise: tf.Tensor) -> tf.Tensor:
        """Return a round's tickets. If an interrupted take has left a round, skip the gate and return `otherwise`."""
        # `Switch` and `Merge` are the low-level operations behind `tf.cond`.
        waits, skips = tf.raw_ops.Switch(data=otherwise, pred=has_round)
        with tf.control_dependencies([tf.identity(waits)]):  # This runs only if `has_round` is false.
            tickets, _, _ = tf.raw_ops.SparseAccumulatorTakeGradient(
                handle=self.reference, num_required=num_required, dtype=GATE_DTYPE, name="gate"
            )
        return tf.raw_ops.Merge(inputs=[tickets, skips])[0]


def as_number(num_required: TensorLike) -> tf.Tensor:
    """Convert `num_required` to int32, or return 0 if it is invalid, leaving it to the gate to raise the error."""
    try:
        return tf.convert_to_tensor(num_required, tf.int32)
    except (TypeError, ValueError):
        return tf.constant(0)
