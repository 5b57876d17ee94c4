"""Means and sums that other libraries computed incorrectly."""

import itertools

import numpy as np
import pytest

import gradquorum as gq
from tests.support import accept, accept_many, assert_rows, column, times

pytestmark = pytest.mark.arithmetic

REDUCTIONS = ["MEAN", "SUM", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"]


@pytest.mark.parametrize("reduction", REDUCTIONS)
def test_repeated_id_is_returned_once(make, reduction):
    acc = make.sparse("float32", (4, 1), reduction_type=reduction)
    accept(acc, [1, 1], [1, 3])
    assert_rows(acc.take_grad(1, timeout=0), [1], [4])


def test_rows_that_sum_to_zero_are_kept(make):
    acc = make.sparse("float32", (5, 2))
    accept(acc, [0], np.array([[1, -1]], np.float32))
    accept(acc, [1], np.array([[2, 0]], np.float32))
    np.testing.assert_array_equal(acc.take_grad(2, timeout=0).indices, [0, 1])
    other = make.sparse("float32", (5, 1))
    accept(other, [0], [1])
    accept(other, [0], [-1])
    assert_rows(other.take_grad(2, timeout=0), [0], [0])


def test_float16_mean_does_not_overflow(make):
    acc = make.sparse("float16", (5, 1))
    accept(acc, [2], [40000])
    accept(acc, [2], [40000])
    assert_rows(acc.take_grad(2, timeout=0), [2], [40000])


def test_float16_sum_does_not_saturate_at_2048(make):
    acc = make.sparse("float16", (5, 1))
    accept_many(acc, 3000, [0], [1])
    assert_rows(acc.take_grad(3000, timeout=0), [0], [1])


@pytest.mark.parametrize("options", [{"order": "worker"}, {"accumulate_dtype": "float64"}])
def test_sum_does_not_depend_on_the_order_of_arrival(make, options):
    results = []
    for order in ((0, 1, 2), (0, 2, 1), (2, 1, 0)):
        acc = make.sparse("float32", (1, 1), reduction_type="SUM", **options)
        for worker in order:
            accept(acc, [0], [[1e8, 1, -1e8][worker]], worker=worker)
        results.append(float(acc.take_grad(3, timeout=0).values[0, 0]))
    assert len(set(results)) == 1
    if "accumulate_dtype" in options:
        assert results[0] == 1


def test_all_720_orders_of_arrival_are_bitwise_identical(make, target):
    rows = np.random.default_rng(0).standard_normal((6, 1, 4)).astype(np.float32) * 1000
    acc = make.sparse("float32", (1, 4), order="worker")
    patterns = set()
    orders = list(itertools.permutations(range(6)))
    for order in orders[:: len(orders) // times(len(orders), target)]:
        for worker in order:
            accept(acc, [0], rows[worker], worker=worker)
        patterns.add(acc.take_grad(6, timeout=0).values.tobytes())
    assert len(patterns) == 1


def test_leftover_micro_batches_are_divided_by_their_own_count(make):
    acc = make.sparse("float32", (5, 1), reduction_type="MEAN_BY_COUNT")
    means = []
    for value in range(1, 11):
        accept(acc, [0], [value])
        if acc.num_accumulated() == 4:
            means.append(acc.take_grad(4, timeout=0).values[0, 0])
    left = acc.take_grad(1, timeout=0)
    assert left.num_gradients == 2
    assert [*means, left.values[0, 0]] == [2.5, 6.5, 9.5]


@pytest.mark.parametrize("reduction", ["SUM", "MEAN", "MEAN_BY_COUNT"])
def test_layer_called_twice_counts_as_one_gradient(make, reduction):
    acc = make.sparse("float32", (5, 1), reduction_type=reduction)
    parts = [gq.IndexedSlices(column(1, 1), np.array([1, 2])), gq.IndexedSlices(column(1, 1), [3, 2])]
    assert acc.apply_indexed_slices_grad(parts).num_accumulated == 1
    taken = acc.take_grad(1, timeout=0)
    assert_rows(taken, [1, 2, 3], [1, 2, 1])
    assert (taken.num_gradients, taken.counts.tolist()) == (1, [1, 1, 1])
