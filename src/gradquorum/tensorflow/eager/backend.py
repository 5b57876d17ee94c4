"""The backend of an accumulator that was created in eager mode. It also works in `tf.function`.

If a `tf.function` is aborted during a take, a cleanup puts the gradients back into the accumulator. Eager calls must
not run ahead of that cleanup, so they go through `OperationsBackend.after_cleanup`.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from gradquorum.api.argument_types import TensorLike
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.rounds.records import Merged
from gradquorum.targets.local import LocalClient
from gradquorum.tensorflow.backend import AbstractBackend, as_tensor, plain, set_static_shapes, tensorflow_errors
from gradquorum.tensorflow.callbacks.operations import OperationsBackend, as_list
from gradquorum.tensorflow.eager import changed_models
from gradquorum.tensorflow.eager.checkpoint import CheckpointState
from gradquorum.tensorflow.eager.function_wait import FunctionWait


class EagerBackend(AbstractBackend):
    """Runs each accumulator call immediately, except while a `tf.function` is being traced.

    During tracing, a call adds an operation to the function's graph. These operations are stateful, so TensorFlow runs
    them in program order.
    """

    checkpoint_state: CheckpointState | None = None

    def __init__(self, accumulator: Any, *, sparse: bool, dtype: tf.DType) -> None:
        self.reference = accumulator
        self._acc = accumulator
        self._sparse = sparse
        is_local = isinstance(accumulator._client, LocalClient)
        self._operations = OperationsBackend(accumulator, FunctionWait(is_local=is_local), sparse=sparse, dtype=dtype)
        # A server saves its own state. Otherwise a worker that restores its model would rewind all the other workers.
        if accumulator._client.address is None:
            self.checkpoint_state = CheckpointState(accumulator, self._operations.steps.restored)
            self._operations.set_check(functools.partial(changed_models.check_restores, self.checkpoint_state))

    def apply(self, gradient: Sequence[object], local_step: TensorLike | None, name: str | None) -> tf.Operation | None:
        self.may_await_restore = False
        self._notice()
        if not tf.executing_eagerly():
            return self._traced().apply(gradient, local_step, name)
        with tensorflow_errors():
            self._operations.apply_now(gradient, plain(local_step))
        return None

    def take(self, num_required: TensorLike, name: str | None) -> Sequence[tf.Tensor]:
        self._notice()
        if tf.executing_eagerly():
            with tensorflow_errors():
                accumulator, number = self._operations.after_cleanup(), plain(num_required)
                self._operations.before_take(number)
                tensors: Sequence[tf.Tensor] = accumulator._take_as(number, None, False, self._as_tensors)
                return tensors
        result = self._traced().take(num_required, name)
        if self._sparse:
            set_static_shapes(result, tf.TensorShape(self._acc.shape))
        return result

    def _as_tensors(self, merged: Merged) -> list[tf.Tensor]:
        """Convert the mean or sum of the gradients to tensors."""
        return [as_tensor(array) for array in as_list(self._acc._build(merged))]

    def num_accumulated(self, name: str) -> tf.Tensor:
        if not tf.executing_eagerly():
            return self._traced().num_accumulated(name)
        with tensorflow_errors():
            return tf.constant(self._operations.after_cleanup().num_accumulated(), tf.int32)

    def set_global_step(self, step: TensorLike, name: str | None) -> tf.Operation | None:
        if not tf.executing_eagerly():
            return self._traced().set_global_step(step, name)
        with tensorflow_errors():
            self._operations.set_global_step_now(plain(step))
        return None

    def _notice(self) -> None:
        """Search a restored model for this accumulator now, because that is not safe in a function's callback."""
        if self.checkpoint_state is not None:
            changed_models.notice(self.checkpoint_state)

    def _traced(self) -> OperationsBackend:
        """Return the backend that builds operations. Raise unless a `tf.function` is being traced."""
        if not tf.inside_function():
            raise InvalidArgumentError(
                "this accumulator was created in eager mode and cannot be used in a TensorFlow 1 graph; "
                "create it under that graph's as_default()"
            )
        return self._operations
