"""The row optimizer kernels follow their formulas, and are bitwise identical for any engine, CPU or thread count."""

import contextlib

import numpy as np
import pytest

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.row_updates import RowUpdate

UPDATES = {
    "sgd": RowUpdate("sgd", 0.3, keep=0.9),
    "momentum": RowUpdate("momentum", 0.3, keep=0.9, rate1=0.8, rate2=0.01),
    "adagrad": RowUpdate("adagrad", 0.3, 1e-3, 0.9),
    "rowwise_adagrad": RowUpdate("rowwise_adagrad", 0.3, 1e-3, 0.9),
    "adam": RowUpdate("adam", 0.3, 1e-3, 0.9, 0.1, 0.01),
}


def arrays_for(rule, num_rows, width, dtype):
    """Return a table and its optimizer state, with the same values on every call."""
    rng = np.random.default_rng(0)
    widths = {"sgd": [], "momentum": [width], "adagrad": [width], "rowwise_adagrad": [1], "adam": [width, width]}[rule]
    return [rng.random((num_rows, size)).astype(dtype) for size in (width, *widths)]


def stepped(engine, rule, shape, dtype, indices, values, num_threads=1):
    table, *state = arrays = arrays_for(rule, *shape, dtype)
    get_engine(engine).update_rows(UPDATES[rule], table, tuple(state), indices, values, num_threads)
    return arrays


@pytest.mark.parametrize(
    ("update", "state", "expected_row", "expected_state"),
    [
        (RowUpdate("sgd", 0.5, keep=0.5), [], [3.5, 12.0], []),
        (RowUpdate("momentum", 2.0, rate1=0.5, rate2=0.25), [[1.0, 4.0]], [-2.0, 14.0], [[6.0, 3.0]]),
        (RowUpdate("adagrad", 2.0, 1.0), [[16.0, 9.0]], [9.0, 20 + 4 / 3], [[25.0, 25.0]]),
        (RowUpdate("rowwise_adagrad", 2.0, 4.0), [[3.5]], [9.25, 21.0], [[16.0]]),
        (RowUpdate("adam", 3.0, 1.0, 1.0, 0.5, 0.25), [[1.0, 0.0], [9.0, 0.0]], [8.5, 22.0], [[2.0, -2.0], [9.0, 4.0]]),
    ],
    ids=UPDATES,
)
def test_update_follows_the_formula_and_sums_duplicate_ids(engine, update, state, expected_row, expected_state):
    table, arrays = np.array([[10.0, 20.0]] * 2), tuple(np.array([row] * 2) for row in state)
    get_engine(engine).update_rows(update, table, arrays, np.array([1, 1]), np.array([[1.0, -1.0], [2.0, -3.0]]))
    np.testing.assert_allclose(table, [[10.0, 20.0], expected_row], rtol=1e-15)
    assert [array.tolist() for array in arrays] == [list(rows) for rows in zip(state, expected_state, strict=True)]


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("rule", UPDATES)
def test_native_kernels_are_bitwise_identical_to_the_reference(rule, dtype):
    native = pytest.importorskip("gradquorum._native", exc_type=ImportError)
    rng = np.random.default_rng(1)
    special = np.array([0.0, -0.0, np.inf, np.nan, np.finfo(dtype).smallest_subnormal, np.finfo(dtype).max], dtype)
    for num_rows, width in [(1, 1), (5, 0), (9000, 1), (40, 7), (40, 8), (40, 19), (3000, 64), (9, 1001)]:
        for indices in (None, np.arange(0, num_rows, 2), rng.integers(0, num_rows, 2 * num_rows), np.arange(0)):
            values = rng.standard_normal((num_rows if indices is None else len(indices), width)).astype(dtype)
            values.flat[: len(special)] = special
            expected = stepped("reference", rule, (num_rows, width), dtype, indices, values)
            try:
                for is_wide, num_threads in [(False, 1), (True, 3)]:
                    native._allow_wide_kernels(is_wide)
                    got = stepped("native", rule, (num_rows, width), dtype, indices, values, num_threads)
                    for ours, theirs in zip(got, expected, strict=True):
                        np.testing.assert_array_equal(ours, theirs, strict=True)
            finally:
                native._allow_wide_kernels(True)


@pytest.mark.parametrize("shape", [(70_001, 1), (1, 70_001)])
@pytest.mark.parametrize("rule", UPDATES)
def test_dense_update_in_several_pieces_equals_an_update_of_all_ids(engine, rule, shape):
    values = np.random.default_rng(3).standard_normal(shape, np.float32)
    expected = stepped(engine, rule, shape, "float32", np.arange(shape[0]), values)
    for ours, theirs in zip(stepped(engine, rule, shape, "float32", None, values, 3), expected, strict=True):
        np.testing.assert_array_equal(ours, theirs, strict=True)


def test_momentum_without_a_penalty_keeps_an_infinite_weight(engine):
    table, buffer = np.array([[-np.inf, 1.0]]), np.zeros((1, 2))
    get_engine(engine).update_rows(RowUpdate("momentum", 0.5, rate1=0.9), table, (buffer,), None, np.ones((1, 2)))
    assert (table.tolist(), buffer.tolist()) == ([[-np.inf, 0.5]], [[1, 1]])


@pytest.mark.parametrize("outside", [-1, 5, 2**63 - 1, -(2**63)])
def test_id_outside_the_table_is_rejected_before_any_row_is_written(engine, outside):
    table, *state = arrays = arrays_for("adam", 5, 3, "float32")
    indices = np.array([0, 4, outside, 1])
    with pytest.raises(IndexError):
        get_engine(engine).update_rows(UPDATES["adam"], table, tuple(state), indices, np.ones((4, 3), np.float32))
    with pytest.raises(IndexError):
        get_engine(engine).gather_rows(table, indices)
    np.testing.assert_array_equal(arrays, arrays_for("adam", 5, 3, "float32"))


@pytest.mark.parametrize("shape", [(7, 0), (7, 1), (5000, 64)])
@pytest.mark.parametrize("count", [0, 1, 6000])
def test_gather_returns_a_copy_of_the_rows_in_the_order_of_the_ids(engine, shape, count):
    (table,) = arrays_for("sgd", *shape, "float64")
    indices = np.random.default_rng(2).integers(0, shape[0], count)
    rows = get_engine(engine).gather_rows(table, indices, 3)
    np.testing.assert_array_equal(rows, table[indices], strict=True)
    assert rows.flags.writeable
    assert not np.shares_memory(rows, table)


def read_only(array):
    array.flags.writeable = False
    return array


@pytest.mark.parametrize(
    "wrong",
    [
        {"table": read_only(np.ones((5, 3)))},
        {"table": np.ones((5, 6))[:, ::2]},
        {"table": np.ones(15)},
        {"state": ()},
        {"state": (np.ones((4, 3)),)},
        {"state": (np.ones((5, 3), np.float32),)},
        {"state": (read_only(np.ones((5, 3))),)},
        {"indices": np.arange(3)},
        {"indices": None},
        {"values": np.ones((2, 4))},
        {"values": np.ones((2, 3), np.float32)},
    ],
    ids=lambda wrong: next(iter(wrong)),
)
def test_native_kernels_reject_mismatched_or_read_only_arrays(wrong):
    pytest.importorskip("gradquorum._native", exc_type=ImportError)
    right = {"table": np.ones((5, 3)), "state": (np.ones((5, 3)),), "indices": np.arange(2), "values": np.ones((2, 3))}
    arguments = right | wrong
    with pytest.raises((TypeError, ValueError)):
        get_engine("native").update_rows(UPDATES["adagrad"], **arguments)
    assert (arguments["table"] == 1).all()


@pytest.mark.parametrize("rule", [*UPDATES, "lion"])
@pytest.mark.parametrize("rule_of_state", UPDATES)
def test_empty_update_still_validates_the_rule_and_its_state(engine, rule, rule_of_state):
    table, *state = arrays_for(rule_of_state, 0, 3, "float32")
    refusal = pytest.raises((TypeError, ValueError), match=r"state|rule")
    fits = rule == rule_of_state or {rule, rule_of_state} == {"momentum", "adagrad"}  # These have the same shapes.
    with contextlib.nullcontext() if fits else refusal:
        get_engine(engine).update_rows(RowUpdate(rule, 0.1), table, tuple(state), np.empty(0, np.int64), table.copy())
