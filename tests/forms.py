"""Checks of the fast path that the tests of each framework share.

A *tensor* function converts an array to a framework's tensor. A *pack* function makes one object of ids, values and a
shape, such as `IndexedSlices`.
"""

import collections
import contextlib
import threading
import warnings

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.api.base import AbstractAccumulator
from gradquorum.core.inputs import validation

ROWS, WIDTH = SHAPE = (20, 3)
IDS, VALUES = np.array([8, 0, 8, 19]), np.arange(12, dtype=np.float32).reshape(4, WIDTH)


def as_slices(indices, values, shape):
    return gq.IndexedSlices(values, indices, shape)


def as_tuple(indices, values, shape):
    return (indices, values) if shape is None else (indices, values, shape)


@contextlib.contextmanager
def counted_checks(*, in_all_threads=False):
    """Count the gradients that are checked in Python: `plain` ones by a short check, and `full` ones by all checks."""
    counts, thread = collections.Counter(), threading.get_ident()

    def counting(function, key):
        def counted(*arguments):
            if in_all_threads or threading.get_ident() == thread:  # A server in this process checks them again.
                counts[key] += 1
            return function(*arguments)

        return counted

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(validation, "plain_sparse", counting(validation.plain_sparse, "plain"))
        patch.setattr(validation, "_check_fully", counting(validation._check_fully, "full"))
        yield counts


@contextlib.contextmanager
def full_checks_only():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(AbstractAccumulator, "_apply_plain", lambda *arguments: None)
        patch.setattr(validation, "plain_sparse", lambda *arguments: None)
        yield


def check_stays_on_the_fast_path(make, gradient, declared=SHAPE):
    """Check every way to apply `gradient`, which must stand for `IDS` and `VALUES`."""
    acc = make.sparse("float32", declared, reduction_type="SUM")
    spec = gq.SparseSpec("float32", declared, "SUM")
    group = make.group({"a": spec, "b": spec}, expected_workers=3, max_per_worker=1)
    sync = gq.SyncReplicas(group, 3, num_workers=3, update=lambda gradients: None)
    with acc.worker(1) as worker, group.worker(1) as member, sync.worker(0) as replica, counted_checks() as counts:
        acc.apply_indexed_slices_grad(gradient, local_step=np.int64(0))
        worker.apply_indexed_slices_grad(gradient)
        if type(gradient) is tuple:
            acc.apply_grad(*gradient)
            worker.apply_grad(*gradient)
        group.apply({"a": gradient, "b": gradient}, worker=2)
        for receiver in member, replica:
            receiver.apply({"a": gradient, "b": gradient})
        assert counts["full"] == 0
        if acc.engine == "native" and make.target != "ray":  # The engine checks the arrays as it copies them.
            assert counts["plain"] == 0
        for taken in acc.take_grad(1), *group.take(3).values():
            np.testing.assert_array_equal(taken.indices, [0, 8, 19])
            np.testing.assert_array_equal(taken.values / taken.num_gradients, [[3, 4, 5], [6, 8, 10], [9, 10, 11]])


def check_matches_the_full_checks(make, seed, tensor=np.asarray, packs=(as_slices, as_tuple), num_applies=40):
    """Run a random program with and without the fast path, and compare its receipts, errors and results."""
    with counted_checks() as counts:
        fast = _run(make, seed, tensor, packs, num_applies)
    with full_checks_only(), counted_checks() as all_counts:
        full = _run(make, seed, tensor, packs, num_applies)
    for number, (got, expected) in enumerate(zip(fast, full, strict=True)):
        assert got == expected, f"seed {seed}, call {number}"
    return all_counts["full"] - counts["full"]


def _pick(rng, usual, *others, odds=0.12):
    """Return `usual`, or sometimes one of the others."""
    return others[rng.integers(len(others))] if rng.random() < odds else usual


def _run(make, seed, tensor, packs, num_applies):
    rng = np.random.default_rng(seed)
    keyed = rng.random() < 0.15
    declared = (None, WIDTH) if keyed else _pick(rng, SHAPE, None, (None, WIDTH), (ROWS, None), (ROWS,), odds=0.6)
    dtype = np.dtype(_pick(rng, "float32", "float16", "float64", "complex64", odds=0.3))
    reductions = [_pick(rng, "MEAN", "SUM", "MEAN_BY_WEIGHT", odds=0.6) for _ in "ab"]
    options = {
        "on_nonfinite": _pick(rng, "keep", "skip", "raise", odds=0.5),
        "staleness": _pick(rng, "strict", gq.Window(1), gq.Defer(), odds=0.3),
    }
    is_group = keyed or rng.random() < 0.4
    if is_group:
        specs = [gq.SparseSpec(dtype, declared, reduction, keyed=keyed) for reduction in reductions]
        acc = make.group(dict(zip("ab", specs, strict=True)), **options)
    else:
        acc = make.sparse(dtype, declared, reduction_type=reductions[0], **options)
    worker, outcomes = acc.worker("w"), []
    for _ in range(num_applies):
        receiver = _pick(rng, acc, worker, odds=0.4)
        options = {"weight": _pick(rng, 1.0, 0.1, 0, -1.0), "copy": _pick(rng, True, False, False, "no", odds=0.3)}
        if receiver is acc:
            options["local_step"] = _pick(rng, None, 0, np.int64(acc.global_step), 0.5, [0], odds=0.3)
        elif rng.random() < 0.8:
            worker.begin()
        parts = [_random_gradient(rng, dtype, tensor) for _ in "ab"]
        pack = packs[rng.integers(len(packs))]
        if is_group:
            names = _pick(rng, "ab", "ba", "a", "ac")
            gradients = {name: pack(*part) for name, part in zip(names, parts, strict=False)}
            outcomes.append(_outcome(receiver.apply, gradients, **options))
        elif rng.random() < 0.5:
            outcomes.append(_outcome(receiver.apply_grad, *parts[0], **options))
        else:
            outcomes.append(_outcome(receiver.apply_indexed_slices_grad, pack(*parts[0]), **options))
        if acc.num_accumulated() >= 3:
            taken = acc.take(3).values() if is_group else [acc.take_grad(3)]
            outcomes.append([(array.dtype, array.shape, array.tobytes()) for one in taken for array in one])
    acc.close()
    return outcomes


def _random_gradient(rng, dtype, tensor):
    """Return ids, values and a shape. Each is usually valid."""
    count = _pick(rng, 5, 1, 0)
    ids = rng.integers(0, ROWS, count) if rng.random() < 0.6 else np.sort(rng.permutation(ROWS)[:count])
    ids[-1:] = _pick(rng, ids[-1:], -1, ROWS, ROWS - 1)
    ids = ids.astype(_pick(rng, np.int64, np.int32, np.int32, np.int8, np.uint8, odds=0.6))
    ids = _pick(rng, ids, ids.astype(np.float32), ids.astype(bool), ids[:, None], odds=0.04)
    values = rng.standard_normal((count, WIDTH)).astype(dtype)
    values[:1, :1] = _pick(rng, values[:1, :1], np.nan, np.inf, -0.0, odds=0.06)
    values = _pick(rng, values, values[1:], values[:, :2], values[:, 0], values[..., None], values.real > 0, odds=0.1)
    shape = _pick(
        rng, SHAPE, (-1, WIDTH), (ROWS // 2, WIDTH), (ROWS, 2), (ROWS,), (*SHAPE, 1), (-2, WIDTH), (), odds=0.3
    )
    odd_shapes = (None, WIDTH), (float(ROWS), WIDTH), (ROWS, True), (2**63, WIDTH), tensor(np.float32(shape)), "20"
    shape = _pick(rng, shape, None, None, list(shape), tensor(np.int32(shape)), np.int64(shape), odds=0.8)
    shape = _pick(rng, shape, *odd_shapes, odds=0.08)
    ids = _pick(rng, tensor(ids), ids, np.repeat(ids, 2, 0)[::2], ids.tolist(), np.ma.array(ids), odds=0.2)
    others = np.asfortranarray(values), values.tolist(), np.ma.array(values), values.astype(values.dtype.newbyteorder())
    return ids, _pick(rng, tensor(values), values, *others, odds=0.15), shape


def _outcome(apply, *arguments, **options):
    """Return all that a caller sees of an apply: its receipt or its error, and its warnings."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", gq.StaleGradientWarning)
        try:
            outcome = repr(apply(*arguments, **options))
        except gq.GradQuorumError as error:
            outcome = type(error), str(error)
    return outcome, [str(warning.message) for warning in caught]
