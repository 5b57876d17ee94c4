"""The dense Adam kernels. Deferred updates match full updates, and no engine or thread count changes a result."""

import numpy as np
import pytest

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import AdamStep, AdamTable, Backlog
from tests.support import assert_same_bits, available_engines

STEP = AdamStep(0.01, 1e-6, 0.9, 0.999)


def new_table(shape, dtype):
    return AdamTable(np.random.default_rng(0).normal(size=shape).astype(dtype), *np.zeros((2, *shape), dtype))


def train(engine, table, num_steps, capacity, num_threads=1):
    """Train with hyperparameters that change between steps, and return the number of full updates."""
    rng, backlog, num_passes = np.random.default_rng(1), Backlog.empty(table.weight, capacity), 0
    num_rows, width = table.weight.shape
    for count in range(1, num_steps + 1):
        step = AdamStep(0.01 * rng.random(), 1e-6 * (1 - 0.99**count), rng.uniform(0.4, 0.99), 0.999, 0.9995)
        ids = np.unique(rng.integers(num_rows, size=rng.integers(num_rows // 8)))
        values = (rng.normal(size=(len(ids), width)) * 0.1 ** (ids[:, None] % 9)).astype(table.weight.dtype)
        if not engine.defer_adam(step, table, backlog, ids, values, num_threads):
            num_passes += 1
            engine.flush_deferred(table, backlog, num_threads)
            engine.step_adam(step, table, ids, values, num_threads)
        engine.flush_deferred_rows(table, backlog, written := np.array([count, 0, count]) % num_rows)
        table.weight[written] *= 0.5
    before = np.array(table)
    rows = engine.current_rows(table, backlog, np.arange(num_rows), num_threads)
    np.testing.assert_array_equal(table, before)
    engine.flush_deferred(table, backlog, num_threads)
    np.testing.assert_array_equal(rows, table.weight)
    return num_passes


@pytest.mark.parametrize(("dtype", "error"), [("float32", 1e-5), ("float64", 1e-13)])
def test_deferred_updates_match_full_updates(engine, dtype, error):
    waited, passed = new_table((32, 5), dtype), new_table((32, 5), dtype)
    assert train(get_engine(engine), waited, 300, 100) < 20
    assert train(get_engine(engine), passed, 300, 0) == 300
    np.testing.assert_allclose(waited, passed, rtol=0, atol=error)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize(("shape", "num_steps"), [((40, 1), 300), ((40, 19), 60), ((3000, 40), 12)])
def test_result_is_bitwise_identical_on_any_engine_and_thread_count(dtype, shape, num_steps):
    got, expected = new_table(shape, dtype), new_table(shape, dtype)
    assert train(get_engine(), got, num_steps, 250, 3) == train(get_engine("reference"), expected, num_steps, 250)
    for engine, table in (get_engine(), got), (get_engine("reference"), expected):
        engine.step_adam(STEP._replace(penalty=0.1), table, None, np.ones(shape, dtype), 3)
    np.testing.assert_array_equal(got, expected)


@pytest.mark.parametrize(("eps", "is_kept"), [(1e-8, False), (1e-18, True)])
def test_denormal_moments_become_zero_unless_eps_is_tiny(engine, eps, is_kept):
    table = AdamTable(*np.full((3, 1, 1), np.finfo("float32").tiny))
    get_engine(engine).step_adam(STEP._replace(eps=eps), table, None, np.zeros((1, 1), "float32"), 1)
    assert table.mean.any() == table.square.any() == is_kept


needs_native = pytest.mark.skipif("native" not in available_engines(), reason="only the extension can set the modes")


def tiny_table(dtype, num_rows=6000):
    """Return a table whose elements are spread around the smallest normal number."""
    rng = np.random.default_rng(0)
    weight, mean, square = np.finfo(dtype).tiny * 2 ** rng.uniform(-20, 20, (3, num_rows, 19))
    signs = rng.choice([-1, 1], weight.shape)
    return AdamTable(*(array.astype(dtype) for array in (weight * signs, mean * signs[::-1], square)))


def has_subnormals(array):
    return bool(((array != 0) & (np.abs(array) < np.finfo(array.dtype).tiny)).any())


def keeps_subnormals():
    return np.float32(np.finfo("float32").tiny) / np.float32(2) != 0


KERNELS = {
    "dense gradient": lambda engine, step, table, _, threads: engine.step_adam(
        step._replace(penalty=0.1), table, None, np.zeros_like(table.weight), threads
    ),
    "sparse gradient": lambda engine, step, table, _, threads: engine.step_adam(
        step._replace(penalty=0.1), table, np.array([3]), table.mean[:1].copy(), threads
    ),
    "deferral": lambda engine, step, table, backlog, threads: engine.defer_adam(
        step, table, backlog, np.arange(len(table.weight)), np.zeros_like(table.weight), threads
    ),
    "lookup": lambda engine, _, table, backlog, threads: np.copyto(
        table.weight, engine.current_rows(table, backlog, np.arange(len(table.weight)), threads)
    ),
    "flush": lambda engine, _, table, backlog, threads: engine.flush_deferred(table, backlog, threads),
    "flush of rows": lambda engine, _, table, backlog, __: engine.flush_deferred_rows(
        table, backlog, np.arange(len(table.weight))
    ),
}


@needs_native
@pytest.mark.parametrize("kernel", KERNELS)
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize(("eps", "are_kept"), [(1e-8, False), (1e-14, True)])
def test_subnormals_are_flushed_in_all_threads_unless_eps_is_tiny(kernel, dtype, eps, are_kept):
    step, tables = STEP._replace(lr=1e-3 * eps, eps=eps), []
    for name, num_threads in ("reference", 1), ("native", 1), ("native", 3):
        engine, table = get_engine(name), tiny_table(dtype)
        backlog = Backlog.empty(table.weight, 4)
        assert engine.defer_adam(step, table, backlog, np.zeros(0, np.int64), table.weight[:0], num_threads)
        KERNELS[kernel](engine, step, table, backlog, num_threads)
        assert has_subnormals(table.weight) == are_kept
        assert keeps_subnormals()
        tables.append(np.array(table))
    assert_same_bits(tables[0], tables[1])
    assert_same_bits(tables[0], tables[2])


@needs_native
def test_other_kernels_keep_subnormals_in_the_threads_that_ran_adam():
    engine, table = get_engine(), tiny_table("float32")
    rows = table.weight.copy()
    engine.step_adam(STEP, table, None, rows, 3)
    with pytest.raises(IndexError):
        engine.step_adam(STEP, table, np.array([len(rows)]), rows[:1], 3)
    assert keeps_subnormals()
    _, sums = engine.merge_rows(np.tile(np.arange(len(rows)), 2), np.concatenate([rows, rows]), 3)
    assert_same_bits(sums, rows + rows)


def test_step_is_not_deferred_if_its_eps_changes_whether_subnormals_are_flushed(engine):
    table = new_table((4, 2), "float64")
    backlog, gradient = Backlog.empty(table.weight, 4), (np.array([0]), np.ones((1, 2)))
    steps = [STEP._replace(eps=eps) for eps in (0.99e-13, 0.99e-13, 1.01e-13)]
    assert [get_engine(engine).defer_adam(step, table, backlog, *gradient, 1) for step in steps] == [True, True, False]


@pytest.mark.parametrize(("ids", "error"), [([0, 4], IndexError), ([-1, 0], IndexError), ([1, 1], ValueError)])
def test_bad_ids_are_rejected_and_nothing_changes(engine, ids, error):
    table = new_table((4, 2), "float64")
    backlog, gradient = Backlog.empty(table.weight, 4), (np.array(ids), np.ones((2, 2)))
    with pytest.raises(error):
        get_engine(engine).step_adam(STEP, table, *gradient, 1)
    with pytest.raises(error):
        get_engine(engine).defer_adam(STEP, table, backlog, *gradient, 1)
    np.testing.assert_array_equal(table, new_table((4, 2), "float64"))
    assert not backlog.last.any()


@pytest.mark.parametrize("num_threads", [1, 2, 8])
def test_batched_table_updates_are_bitwise_identical_to_separate_calls(num_threads):
    def tasks():
        for capacity, dtype in enumerate(["float32", "float64"] * 3):
            table = new_table((900, 1 + 20 * capacity), dtype)
            yield STEP, table, Backlog.empty(table.weight, capacity), np.arange(450), table.weight[450:].copy()

    together, alone = list(tasks()), list(tasks())
    for count in range(3):
        done = get_engine().defer_adam_many(together, num_threads)
        assert done == [get_engine("reference").defer_adam(*task, 1) for task in alone] == [n > count for n in range(6)]
    np.testing.assert_equal(together, alone)
