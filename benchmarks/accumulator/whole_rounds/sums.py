"""The sums that a hand-written chief could use. Each returns the sorted ids and their summed rows."""

from __future__ import annotations

import importlib.util
import time
import timeit
from collections.abc import Callable, Sequence
from functools import partial

import numpy as np

from benchmarks.accumulator.cases import Case, Gradient
from benchmarks.accumulator.rivals.numpy_reduceat import grouped

Sum = Callable[[Sequence[Gradient]], Gradient]


def _concatenated(gradients: Sequence[Gradient]) -> Gradient:
    ids, values = zip(*gradients, strict=True)
    return np.concatenate(ids), np.concatenate(values)


def numpy_sum(gradients: Sequence[Gradient]) -> Gradient:
    all_ids, all_values = _concatenated(gradients)
    order, ids, starts, _ = grouped(all_ids, None)
    return ids, np.add.reduceat(all_values[order], starts, axis=0)


def scipy_sum(gradients: Sequence[Gradient]) -> Gradient:
    import scipy.sparse

    all_ids, all_values = _concatenated(gradients)
    order, ids, starts, _ = grouped(all_ids, None)
    ones = np.ones(len(order), all_values.dtype)
    selector = scipy.sparse.csr_array((ones, order, np.append(starts, len(order))), (len(ids), len(order)))
    return ids, selector @ all_values


def torch_sum(gradients: Sequence[Gradient]) -> Gradient:
    import torch

    all_ids, all_values = map(torch.from_numpy, _concatenated(gradients))
    ids, inverse = torch.unique(all_ids, return_inverse=True)
    sums = all_values.new_zeros((len(ids), all_values.shape[1]))
    return ids.numpy(), sums.index_add_(0, inverse, all_values).numpy()


SUMS: dict[str, Sum] = {"numpy": numpy_sum, "scipy": scipy_sum, "torch": torch_sum}
"""The sums, by the package that each needs."""


def fastest(cases: Sequence[Case], clock: Callable[[], float] = time.perf_counter) -> dict[str, Sum]:
    """Time the installed sums, and return the fastest for each case, by the case's name."""
    installed = [sum_of for package, sum_of in SUMS.items() if importlib.util.find_spec(package)]
    best = {}
    for case in cases:
        gradients = case.gradients()
        seconds = {
            one: min(timeit.repeat(partial(one, gradients), timer=clock, number=1, repeat=20)) for one in installed
        }
        best[case.name] = min(seconds, key=seconds.__getitem__)
    return best
