"""The dense backend in TensorFlow 1 graphs. It wraps TensorFlow's own dense accumulator, whose means are correct."""

from __future__ import annotations

from collections.abc import Sequence

import tensorflow as tf

from gradquorum.api.argument_types import DTypeLike, TensorLike
from gradquorum.tensorflow.backend import AbstractBackend


class SessionDenseBackend(AbstractBackend):
    """Delegates to `tf.compat.v1.ConditionalAccumulator`."""

    def __init__(
        self, dtype: DTypeLike, shape: tf.TensorShape, shared_name: str | None, name: str, reduction_type: str
    ) -> None:
        self._acc = tf.compat.v1.ConditionalAccumulator(dtype, shape, shared_name, name, reduction_type)
        self.reference = self._acc.accumulator_ref

    def apply(self, gradient: Sequence[object], local_step: TensorLike | None, name: str | None) -> tf.Operation:
        return self._acc.apply_grad(gradient[0], local_step, name)

    def take(self, num_required: TensorLike, name: str | None) -> Sequence[tf.Tensor]:
        return [self._acc.take_grad(num_required, name)]

    def num_accumulated(self, name: str) -> tf.Tensor:
        return self._acc.num_accumulated(name)

    def set_global_step(self, step: TensorLike, name: str | None) -> tf.Operation:
        return self._acc.set_global_step(step, name)
