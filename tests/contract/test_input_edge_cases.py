"""Inputs that caused wrong results, slowdowns or crashes in other libraries."""

import numpy as np
import pytest

import gradquorum as gq
from tests.support import accept, apply, assert_rows, column, reducer_class, unchanged


@pytest.mark.frameworks
def test_torch_gradients_are_accepted_without_conversion(make):
    torch = pytest.importorskip("torch")
    embedding = torch.nn.Embedding(10, 3, sparse=True)
    acc = make.sparse("float32", (10, 3), reduction_type="SUM")
    for _ in range(2):
        embedding.zero_grad()
        embedding(torch.tensor([7, 1, 3])).sum().backward()
        gradient = embedding.weight.grad
        assert acc.apply_grad(gradient._indices()[0], gradient._values(), local_step=None)
        gradient._values().fill_(-9)
    weights = torch.ones(3, 3, requires_grad=True)
    taken = acc.take_grad(2, timeout=0)
    np.testing.assert_array_equal(taken.indices, [1, 3, 7])
    np.testing.assert_array_equal(taken.values, np.full((3, 3), 2))
    assert acc.apply_grad(torch.tensor([7, 1, 3]), weights, local_step=None)
    assert acc.apply_indexed_slices_grad(gradient, local_step=None)


def test_negative_id_never_wraps(acc):
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=r"index of slice 0 is negative.*-1"):
        apply(acc, [-1, 2], [1, 2])


@pytest.mark.parametrize("ids", [[2**40], np.array([2**40]), np.array([2**40], np.uint64), np.array([2**40], ">i8")])
def test_id_beyond_32_bits_is_preserved_in_every_dtype(make, ids):
    acc = make.sparse("float32", None)
    acc.apply_grad(ids, column(1))
    assert_rows(acc.take_grad(1, timeout=0), [2**40], [1])


def test_result_can_be_applied_to_another_accumulator(make):
    a, b = make.sparse("float32", None), make.sparse("float32", None)
    accept(a, [3, 1], np.array([[1, 2], [3, 4]], np.float32))
    assert b.apply_grad(*a.take_grad(1, timeout=0))
    taken = b.take_grad(1, timeout=0)
    np.testing.assert_array_equal(taken.shape, [-1, 2])
    np.testing.assert_array_equal(taken.values, [[3, 4], [1, 2]])
    assert a.apply_indexed_slices_grad(gq.IndexedSlices(taken.values, taken.indices, taken.shape), local_step=None)


def test_empty_grad_shape_is_accepted_for_scalar_rows(make):
    acc = make.sparse("float32", [])
    assert acc.apply_grad([2], np.ones(1, np.float32), [])
    np.testing.assert_array_equal(acc.take_grad(1, timeout=0).shape, [-1])


@pytest.mark.no_ray
@pytest.mark.slow
def test_applies_with_little_overlap_trigger_no_merge_or_compaction(make, monkeypatch):
    # The benchmarks measure the resulting time per apply (`--only flat`).
    rng = np.random.default_rng(0)
    acc = make.sparse("float32", (2_000_000, 16))
    rows = np.ones((20_000, 16), np.float32)
    touched = []
    for name in ("merge", "compact"):
        monkeypatch.setattr(reducer_class(acc.engine), name, lambda *_, name=name: touched.append(name))
    for _ in range(64):
        accept(acc, np.sort(rng.choice(2_000_000, 20_000, replace=False)), rows)
    assert not touched
    monkeypatch.undo()
    assert acc.take_grad(64, timeout=0).num_gradients == 64


@pytest.mark.no_ray
def test_applies_with_overlap_merge_each_row_a_bounded_number_of_times(make, monkeypatch):
    acc = make.sparse("float32", (20_000, 16))
    reducer, num_merged = reducer_class(acc.engine), 0
    compact = reducer.compact

    def counting(self, blocks):
        nonlocal num_merged
        num_merged += sum(block.num_bytes for block in blocks)
        return compact(self, blocks)

    monkeypatch.setattr(reducer, "compact", counting)
    ids, rows = np.arange(20_000), np.ones((20_000, 16), np.float32)
    for _ in range(64):
        accept(acc, ids, rows)
    offered = 64 * (ids.nbytes + rows.nbytes)
    assert 0 < num_merged < 4 * offered
    assert acc.take_grad(64, timeout=0).num_gradients == 64


@pytest.mark.parametrize(
    "shape", [(5, 2**62), (5, 2**31, 2**31), (None, 2**61), (5, 2**63 - 1), (None, 0, 2**62)], ids=str
)
def test_row_beyond_2_to_the_63_bytes_is_rejected_at_construction(make, shape):
    with pytest.raises(gq.InvalidArgumentError):
        make.sparse("float32", shape)


def test_gradient_beyond_2_to_the_63_bytes_is_rejected_before_allocating(make):
    acc = make.sparse("float32", None, accumulate_dtype="float64")
    values = np.broadcast_to(np.float32(1), (4, 2**30, 2**28))
    for ids in ([0, 1, 2, 3], [3, 3, 1, 0]):
        with unchanged(acc), pytest.raises(gq.InvalidArgumentError):
            acc.apply_grad(ids, values)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError):
        acc.apply_grad([], np.broadcast_to(np.float32(1), (0, 2**30, 2**30)))


@pytest.mark.parametrize("ids", [[0, 1], [1, 0], [1, 1]])
def test_values_larger_than_memory_raise_memory_error_and_change_nothing(make, ids):
    acc = make.sparse("float32", None)
    values = np.broadcast_to(np.float32(1), (2, 2**48))
    with unchanged(acc), pytest.raises(MemoryError):
        acc.apply_grad(ids, values, worker="w", sequence=0)
    accept(acc, [0], [1.0], worker="w", sequence=0)


def test_zero_size_rows_are_rejected_if_the_merged_shape_could_overflow(make):
    acc = make.sparse("float32", None)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="other dims if one dim is 0"):
        acc.apply_grad(np.array([0]), np.empty((1, 0, 2**60), np.float32))
    for number in range(4):
        assert acc.apply_grad(np.array([number]), np.empty((1, 0, 2**24), np.float32))
    assert acc.take_grad(4, timeout=0).values.shape == (4, 0, 2**24)


@pytest.mark.frameworks
def test_torch_bfloat16_tensors_and_views_give_correct_results(make):
    torch = pytest.importorskip("torch")
    acc = make.sparse("bfloat16", (10, 2), reduction_type="SUM")
    values = torch.tensor([[1.5, 2.5], [3.5, 4.5]], dtype=torch.bfloat16, requires_grad=True)
    assert acc.apply_grad(torch.tensor([7, 1]), values, copy=False)
    assert acc.apply_grad(torch.tensor([7, 1], dtype=torch.int32), values.detach().T.contiguous().T, local_step=None)
    np.testing.assert_array_equal(acc.take_grad(2, timeout=0).values.astype(float), [[7, 9], [3, 5]])
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="float32"):
        acc.apply_grad(torch.tensor([7]), torch.ones(1, 2), local_step=None)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError):
        acc.apply_grad(torch.tensor([7.0]), values[:1], local_step=None)
