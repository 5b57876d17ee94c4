"""The kernels that group ids and sum bags. Results are bitwise identical for any engine and thread count."""

import numpy as np
import pytest

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.interface import IDLE_THREADS

TABLE = np.array([[1.0, 2.0], [10.0, 20.0], [100.0, 200.0]])


def test_ids_are_grouped_by_value(engine):
    groups = get_engine(engine).group_ids(np.array([7, -(2**63), 7, 2**63 - 1, 0, 7]))
    expected = [[-(2**63), 0, 7, 2**63 - 1], [2, 0, 2, 3, 1, 2], [1, 4, 0, 2, 5, 3], [0, 1, 2, 5, 6]]
    assert [one.tolist() for one in groups] == expected
    assert [groups.place_of(one) for one in (7, 8, None)] == [2, None, None]
    assert [one.tolist() for one in get_engine(engine).group_ids(np.empty(0, np.int64))] == [[], [], [], [0]]


def test_bags_are_sums_of_weighted_rows_and_zeros_if_empty(engine):
    ids, bounds = np.array([2, 0, 2, 1]), np.array([0, 0, 3, 4, 4])
    assert get_engine(engine).sum_bags(TABLE, ids, bounds, None).tolist() == [[0, 0], [201, 402], [10, 20], [0, 0]]
    weighted = get_engine(engine).sum_bags(TABLE, ids, bounds, np.array([1.0, 2.0, 3.0, -1.0]))
    assert weighted.tolist() == [[0, 0], [402, 804], [-10, -20], [0, 0]]


@pytest.mark.parametrize(
    ("ids", "bounds", "error"),
    [
        ([3], [0, 1], IndexError),
        ([0, -1], [0, 2], IndexError),
        *[([0, 1], bounds, ValueError) for bounds in ([], [1, 2], [0, 1], [0, 3], [0, 9, 2], [0, -1, 2])],
    ],
)
def test_sum_bags_rejects_out_of_range_ids_and_invalid_bounds(engine, ids, bounds, error):
    with pytest.raises(error):
        get_engine(engine).sum_bags(TABLE, np.array(ids), np.array(bounds, np.int64), None)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("width", [1, 12, 64, 91])
def test_native_kernels_match_the_reference_bitwise_for_any_thread_count(width, dtype):
    pytest.importorskip("gradquorum._native", exc_type=ImportError)
    native, reference, rng = get_engine("native"), get_engine("reference"), np.random.default_rng(width)
    table, ids = rng.normal(size=(500, width)).astype(dtype), rng.zipf(1.2, 5000) % 500
    bounds = np.sort([0, *rng.integers(4000, size=700), 5000])
    for weights in None, rng.normal(size=5000).astype(dtype):
        expected = reference.sum_bags(table, ids, bounds, weights).tobytes()
        assert {native.sum_bags(table, ids, bounds, weights, n).tobytes() for n in (IDLE_THREADS, 1, 3)} == {expected}
    for factor in 1, 4099, 0x61C8864680B583EB:  # These factors give dense, sparse and hash-like ids.
        np.testing.assert_equal(native.group_ids(ids * factor), reference.group_ids(ids * factor))


@pytest.mark.parametrize("view", [np.s_[:], np.s_[:, 3:22], np.s_[:, 5:6], np.s_[::-1], np.s_[:, ::2], np.s_[:0]])
def test_rows_with_any_strides_are_merged(engine, view):
    rows = np.arange(3000 * 40.0).reshape(3000, 40)[view]
    ids = np.arange(len(rows)) % 7 * -3
    distinct, sums = get_engine(engine).merge_rows(ids, rows, 2)
    assert distinct.tolist() == sorted(set(ids))
    assert sums.tolist() == [rows[ids == one].sum(0).tolist() for one in distinct]
