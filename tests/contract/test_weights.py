"""Weights that are computed from data: 0-d arrays, and a weight of 0 (docs/guarantees.md, "Weights")."""

import ml_dtypes
import numpy as np
import pytest

import gradquorum as gq
from tests.support import assert_rows, column, unchanged

pytestmark = pytest.mark.arithmetic
WEIGHTED = {"reduction_type": "MEAN_BY_WEIGHT"}
NAN = float("nan")


def members():
    return {
        "table": gq.SparseSpec("float32", (5, 1), **WEIGHTED),
        "bias": gq.DenseSpec("float32", (2,), **WEIGHTED),
        "seen": gq.DenseSpec("float32", (1,), "SUM"),
    }


def gradient(value):
    return {"table": ([1], column(value)), "bias": [value, value], "seen": [1.0]}


def test_weight_may_be_a_0d_array(make):
    acc = make.sparse("float32", (5, 1), **WEIGHTED)
    for value, weight in ((2, np.array(1)), (10, np.array(1, np.float16)), (10, ml_dtypes.bfloat16(2))):
        assert acc.apply_grad(np.array([0]), column(value), weight=weight)
    assert_rows(acc.take_grad(3, timeout=0), [0], [8])


@pytest.mark.parametrize(
    ("weight", "words"),
    [(np.ones(2), r"shape \[2\]; pass its \.sum\(\)"), (np.array(True), "a number"), (np.array(1j), "a number"),
     (np.array(-1), "expected 0, or a finite number above 0"), (np.array(NAN), "got nan")],
    ids=str,
)  # fmt: skip
def test_invalid_weight_array_is_rejected(make, weight, words):
    acc = make.sparse("float32", (5, 1), **WEIGHTED)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=words):
        acc.apply_grad([0], column(1), weight=weight)


@pytest.mark.parametrize("on_nonfinite", ["keep", "skip", "raise"])
def test_weight_0_counts_for_the_quorum_and_adds_nothing(make, on_nonfinite):
    acc = make.sparse("float32", (5, 1), on_nonfinite=on_nonfinite, **WEIGHTED)
    assert acc.apply_grad(np.array([0, 3]), column(NAN, 1), weight=0)
    with acc.worker("a") as worker:
        assert worker.apply_grad(np.array([4]), column(1), weight=-0.0)
    assert acc.apply_grad([0], column(2), weight=3)
    assert_rows(acc.take_grad(3, timeout=0), [0], [2])


def test_total_weight_of_0_gives_empty_or_zero_results(make):
    sparse, dense = make.sparse("float32", **WEIGHTED), make.dense("float32", (2,), **WEIGHTED)
    group = make.group(members())
    for _ in range(2):
        assert sparse.apply_grad([0], column(NAN), weight=0)
        assert dense.apply_grad([NAN, 1], weight=0)
        assert group.apply(gradient(NAN), weight=0)
    assert sparse.take_grad(2, timeout=0).values.shape == (0, 1)
    assert dense.take_grad(2, timeout=0).tolist() == [0, 0]
    taken = group.take(2, timeout=0)
    assert (len(taken["table"].indices), taken["bias"].tolist(), taken["seen"].tolist()) == (0, [0, 0], [2])


def test_a_gradient_of_weight_0_is_still_validated(make):
    group = make.group(members())
    for wrong in ({"table": ([5], column(1))}, {"table": ([0], [[1.0, 2.0]])}, {"bias": [1.0]}):
        with unchanged(group), pytest.raises(gq.InvalidArgumentError, match="Shape mismatch"):
            group.apply(wrong, weight=0)


@pytest.mark.parametrize("compact", [True, False])
def test_gradients_of_weight_0_are_saved_and_loaded(make, compact):
    group, other = (make.group(members(), compact=compact) for _ in range(2))
    for _ in range(2):
        assert group.apply(gradient(NAN), weight=0)
    other.load_state_dict(group.state_dict())
    assert other.apply(gradient(4.0), weight=2)
    taken = other.take(3, timeout=0)
    assert_rows(taken["table"], [1], [4])
    assert (taken["bias"].tolist(), taken["seen"].tolist()) == ([4, 4], [3])


@pytest.mark.parametrize(("staleness", "seen"), [(gq.Weighted("inverse"), 1.5), (gq.Window(1), 2)], ids=str)
def test_a_late_gradient_of_weight_0_is_not_stale(make, staleness, seen):
    group = make.group(members(), staleness=staleness)
    group.set_global_step(1)
    assert group.apply(gradient(NAN), local_step=0, weight=0).status is gq.ApplyStatus.ACCEPTED
    assert group.apply(gradient(4.0), local_step=1, weight=2)
    taken = group.take(2, timeout=0)
    assert_rows(taken["table"], [1], [4])
    assert (taken["bias"].tolist(), taken["seen"].tolist()) == ([4, 4], [seen])


def test_weight_function_may_return_a_0d_array():
    assert gq.Weighted(lambda lag: np.where(lag > 1, 0.25, 0.5)).weight(2) == 0.25


@pytest.mark.linux
@pytest.mark.slow
def test_server_rejects_rows_with_a_weight_of_0(monkeypatch):
    with gq.Server() as server:
        acc = gq.SparseConditionalAccumulator("float32", (5, 1), "w", target=server.address, **WEIGHTED)
        monkeypatch.setattr("gradquorum.api.base.without_weighted", lambda _, gradients: gradients)
        with pytest.raises(gq.GradQuorumError):
            acc.apply_grad([0], column(1), weight=0)
        again = gq.SparseConditionalAccumulator("float32", (5, 1), "w", target=server.address, **WEIGHTED)
        assert again.num_accumulated() == 0
