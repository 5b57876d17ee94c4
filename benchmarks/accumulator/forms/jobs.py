"""One round of the same gradients in each form. The gradients are converted beforehand, which is not timed."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np

import gradquorum as gq
from benchmarks.accumulator.cases import FUTURE_STEP, Gradient
from benchmarks.accumulator.rivals import Job

BARE = "bare arrays"
Shape = tuple[int, int]


class Form(NamedTuple):
    """A way to pass gradients.

    Attributes:
        prepare: a function of the gradients and the table's shape, which returns the job to time.
        package: the package that the form needs.
        num_tables: how many tables the job averages.
    """

    prepare: Callable[[list[Gradient], Shape], Job]
    package: str = "numpy"
    num_tables: int = 1


def _with_arguments(calls: Sequence[Sequence[Any]], shape: Shape) -> Job:
    accumulator = gq.SparseConditionalAccumulator("float32", shape)

    def job() -> tuple[Any, Any]:
        for arguments in calls:
            accumulator.apply_grad(*arguments, local_step=FUTURE_STEP)
        mean = accumulator.take_grad(len(calls))
        return mean.indices, mean.values

    return job


def _with_slices(accumulator: Any, gradients: Sequence[Any]) -> Job:
    def job() -> tuple[Any, Any]:
        for gradient in gradients:
            accumulator.apply_indexed_slices_grad(gradient, FUTURE_STEP)
        mean = accumulator.take_indexed_slices_grad(len(gradients))
        return mean.indices, mean.values

    return job


def _given_shape(gradients: list[Gradient], shape: Shape) -> Job:
    return _with_arguments([(ids, values, shape) for ids, values in gradients], shape)


def _int32_ids(gradients: list[Gradient], shape: Shape) -> Job:
    return _with_arguments([(ids.astype(np.int32), values) for ids, values in gradients], shape)


def _our_slices(gradients: list[Gradient], shape: Shape) -> Job:
    slices = [gq.IndexedSlices(values, ids, shape) for ids, values in gradients]
    return _with_slices(gq.SparseConditionalAccumulator("float32", shape), slices)


def _as_tensorflow_slices(gradients: list[Gradient], shape: Shape) -> list[Any]:
    """Return `tf.IndexedSlices` with int32 ids and an int32 shape, as the gradient of `tf.gather` often has."""
    import tensorflow as tf

    return [
        tf.IndexedSlices(tf.constant(values), tf.constant(ids, tf.int32), tf.constant(shape))
        for ids, values in gradients
    ]


def _tensorflow_slices(gradients: list[Gradient], shape: Shape) -> Job:
    return _with_slices(gq.SparseConditionalAccumulator("float32", shape), _as_tensorflow_slices(gradients, shape))


def _drop_in(gradients: list[Gradient], shape: Shape) -> Job:
    from gradquorum.tensorflow import SparseConditionalAccumulator

    return _with_slices(SparseConditionalAccumulator("float32", shape), _as_tensorflow_slices(gradients, shape))


def _torch_tensors(gradients: list[Gradient], shape: Shape) -> Job:
    import torch

    return _with_arguments([(torch.from_numpy(ids), torch.from_numpy(values)) for ids, values in gradients], shape)


def _torch_sparse(gradients: list[Gradient], shape: Shape) -> Job:
    import torch

    tensors = [torch.sparse_coo_tensor(ids[None], values, shape, check_invariants=True) for ids, values in gradients]
    return _with_slices(gq.SparseConditionalAccumulator("float32", shape), tensors)


def _jax_arrays(gradients: list[Gradient], shape: Shape) -> Job:
    import jax.numpy as jnp

    return _with_arguments([(jnp.asarray(ids), jnp.asarray(values)) for ids, values in gradients], shape)


def _group_of(num_tables: int) -> Form:
    names = [f"table {number}" for number in range(num_tables)]

    def prepare(gradients: list[Gradient], shape: Shape) -> Job:
        group = gq.AccumulatorGroup(dict.fromkeys(names, gq.SparseSpec("float32", shape)))
        mappings = [dict.fromkeys(names, gradient) for gradient in gradients]

        def job() -> tuple[Any, Any]:
            for mapping in mappings:
                group.apply(mapping, local_step=FUTURE_STEP)
            mean = group.take(len(mappings))[names[-1]]
            return mean.indices, mean.values

        return job

    return Form(prepare, num_tables=num_tables)


FORMS = {
    BARE: Form(_with_arguments),
    "with `grad_shape`": Form(_given_shape),
    "int32 ids": Form(_int32_ids),
    "`gq.IndexedSlices`": Form(_our_slices),
    "`tf.IndexedSlices`": Form(_tensorflow_slices, "tensorflow"),
    "the same in `gq.tensorflow`, eagerly": Form(_drop_in, "tensorflow"),
    "PyTorch tensors": Form(_torch_tensors, "torch"),
    "PyTorch sparse tensor": Form(_torch_sparse, "torch"),
    "JAX arrays": Form(_jax_arrays, "jax"),
    "group of 2, per table": _group_of(2),
    "group of 26, per table": _group_of(26),
}
