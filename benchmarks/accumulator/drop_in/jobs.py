"""One round in each of TensorFlow's modes. Each apply and each take is a call of its own, as with several workers."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from benchmarks.accumulator.cases import FUTURE_STEP, Case, Gradient
from benchmarks.accumulator.rivals import TENSORFLOW, Job
from gradquorum.tensorflow import SparseConditionalAccumulator

Shape = tuple[int, int]


def prepare(case: Case) -> dict[str, Job]:
    """Return the job of TensorFlow's class, which runs only in a session, and ours in each mode."""
    gradients, shape = case.gradients(), (case.table, case.dim)
    return {
        TENSORFLOW: _in_session(tf.compat.v1.SparseConditionalAccumulator, gradients, shape),
        "eager": _round_of(*_eager_calls(gradients, shape)),
        "`tf.function`": _in_functions(gradients, shape),
        "session": _in_session(SparseConditionalAccumulator, gradients, shape),
    }


def _round_of(applies: Sequence[Callable[[], object]], take: Job) -> Job:
    def job() -> tuple[Any, Any]:
        for apply in applies:
            apply()
        return take()

    return job


def _slices(ids: Any, values: Any, shape: Shape) -> tf.IndexedSlices:
    return tf.IndexedSlices(tf.convert_to_tensor(values), tf.convert_to_tensor(ids), tf.constant(shape, tf.int64))


def _eager_calls(gradients: list[Gradient], shape: Shape) -> tuple[list[Callable[[], None]], Job]:
    accumulator = SparseConditionalAccumulator(tf.float32, shape)

    def apply(gradient: tf.IndexedSlices) -> None:
        accumulator.apply_indexed_slices_grad(gradient, FUTURE_STEP)

    def take() -> tuple[Any, Any]:
        return accumulator.take_grad(len(gradients))[:2]

    return [functools.partial(apply, _slices(ids, values, shape)) for ids, values in gradients], take


def _in_functions(gradients: list[Gradient], shape: Shape) -> Job:
    def traced(call: Callable[[], Any]) -> Any:
        return tf.function(call, autograph=False).get_concrete_function()

    applies, take = _eager_calls(gradients, shape)
    return _round_of([traced(apply) for apply in applies], traced(take))


def _in_session(accumulator_class: type, gradients: list[Gradient], shape: Shape) -> Job:
    with tf.Graph().as_default():
        accumulator = accumulator_class(tf.float32, shape)
        # The gradients are in variables, because TensorFlow would fold operations on constants.
        slices = [_slices(tf.Variable(ids), tf.Variable(values), shape) for ids, values in gradients]
        applies = [accumulator.apply_indexed_slices_grad(gradient, FUTURE_STEP) for gradient in slices]
        take = accumulator.take_grad(len(gradients))[:2]
        session = tf.compat.v1.Session()
        session.run(tf.compat.v1.global_variables_initializer())
    return _round_of([functools.partial(session.run, apply) for apply in applies], functools.partial(session.run, take))
