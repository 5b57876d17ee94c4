"""Memory between calls is bounded by the distinct rows (docs/guarantees.md, "Contents of a round")."""

import gc
import tracemalloc

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.engine import trim_memory
from tests.support import accept, available_engines, only_local, slow_beyond_local, wait_for_servers

MIB = 1 << 20


class Growth:
    """The growth of the memory held by NumPy and the native engine's pool since this object was created."""

    slack = MIB // 2

    def __init__(self):
        wait_for_servers()
        gc.collect()
        trim_memory()  # A cached buffer could serve a smaller request, and would count at its full size.
        tracemalloc.start()
        self._before = pool_bytes()

    def bytes(self):
        return tracemalloc.get_traced_memory()[0] + pool_bytes() - self._before

    def close(self):
        tracemalloc.stop()


def pool_bytes():
    """Return the bytes in use in the native engine's pool, which tracemalloc does not see."""
    if "native" not in available_engines():
        return 0
    from gradquorum import _native

    return _native.memory_stats()["live_bytes"]


@pytest.fixture(scope="module")
def warm():
    """Trigger NumPy's lazy imports, so that they do not count as the accumulator's memory."""
    for engine in available_engines():
        with gq.SparseConditionalAccumulator("float32", engine=engine) as acc:
            for ids in ([1, 0, 1], [0, 1]):
                accept(acc, ids, [1.0] * len(ids))
            acc.take_grad(2)


@pytest.fixture
def growth(warm):
    growth = Growth()
    yield growth
    growth.close()


def same_ids(acc, times, rows):
    ids = np.arange(len(rows)) * 7
    for _ in range(times):
        accept(acc, ids, rows)


@slow_beyond_local
@pytest.mark.slow
def test_memory_is_constant_when_the_same_ids_are_applied_10_000_times(make, growth):
    acc = make.sparse("float32", (1000, 16))
    rows = np.ones((100, 16), np.float32)
    same_ids(acc, 1000, rows)
    before = growth.bytes()
    same_ids(acc, 9000, rows)
    assert growth.bytes() - before < 2 * MIB  # The gradients total 65 MB.
    taken = acc.take_grad(10_000, timeout=0)
    np.testing.assert_array_equal(taken.values, rows)
    np.testing.assert_array_equal(taken.counts, np.full(100, 10_000))


@pytest.mark.no_ray
def test_memory_for_repeated_ids_is_at_most_3x_the_distinct_rows_plus_1_mib(make, growth):
    acc = make.sparse("float32", (1000, 16))
    most = 0
    for _ in range(10):
        same_ids(acc, 100, np.ones((100, 16), np.float32))
        most = max(most, growth.bytes())
    assert most <= MIB + 3 * 100 * (16 * 4 + 8) + growth.slack
    assert acc.take_grad(1000, timeout=0).num_gradients == 1000


@pytest.mark.no_ray
def test_memory_for_overlapping_ids_is_at_most_3x_the_distinct_rows_plus_1_mib(make, growth):
    acc = make.sparse("float32", (8_000, 64))
    rng = np.random.default_rng(0)
    distinct = 8_000 * (64 * 4 + 8)
    rows, most = np.ones((2_000, 64), np.float32), 0
    for _ in range(60):  # 15 times the distinct rows
        accept(acc, np.sort(rng.choice(8_000, 2_000, replace=False)), rows)
        most = max(most, growth.bytes())
    assert most <= MIB + 3 * distinct + growth.slack
    assert acc.take_grad(60, timeout=0).num_gradients == 60


def ids_that_look_like_many():
    """Return 4096 ids that would fill all registers of the native engine's sketch, if its hash had no salt."""
    ids = np.arange(4096 * 32, dtype=np.uint64).reshape(4096, 32) << 47  # hashes: some for each register
    for factor in (0xD6E8FEB86659FD93, 0x9E3779B97F4A7C15, 1):
        ids = (ids ^ (ids >> 32)) * np.uint64(pow(factor, -1, 2**64))
    return np.sort(ids.min(axis=1).view(np.int64))


@pytest.mark.no_ray
def test_memory_is_bounded_for_ids_that_defeat_an_unsalted_sketch(make, growth):
    acc = make.sparse("float32", (None, 16))
    ids, rows, most = ids_that_look_like_many(), np.ones((4096, 16), np.float32), 0
    for _ in range(60):
        accept(acc, ids, rows)
        most = max(most, growth.bytes())
    assert most <= MIB + 3 * 4096 * (16 * 4 + 8) + growth.slack
    assert acc.take_grad(60, timeout=0).num_gradients == 60


@only_local("blocks that come to a server are in shared memory, which is not counted here")
@pytest.mark.parametrize("options", [{"compact": False}, {"order": "worker"}])
def test_every_block_is_kept_until_the_take_without_compaction(make, growth, options):
    acc = make.sparse("float32", (1000, 64), **options)
    rows = np.ones((100, 64), np.float32)
    for _ in range(100):
        accept(acc, np.arange(100), rows, worker="w")
    assert growth.bytes() >= 90 * rows.nbytes
    assert acc.take_grad(100, timeout=0).num_gradients == 100
    assert growth.bytes() < 30 * rows.nbytes


@pytest.mark.parametrize("options", [{"compact": False}, {"order": "worker"}])
def test_repr_shows_options_that_disable_compaction(make, options):
    acc = make.sparse("float32", (5, 1), **options)
    ((name, value),) = options.items()
    assert f"{name}={value!r}" in repr(acc)


@pytest.mark.no_ray
def test_memory_depends_on_the_touched_rows_not_the_table_size(make, growth):
    acc = make.sparse("float32", (793_471, 512))
    rows = np.ones((2_560, 512), np.float32)
    accept(acc, np.arange(2_560) * 300, rows)
    assert growth.bytes() < 3 * rows.nbytes + growth.slack


@pytest.mark.no_ray
def test_dense_memory_is_bounded_by_a_running_sum(make, growth):
    acc = make.dense("float32", (100_000,))
    value, most = np.ones(100_000, np.float32), 0
    for _ in range(40):
        acc.apply_grad(value, local_step=None)
        most = max(most, growth.bytes())
    assert most <= 3 * value.nbytes + MIB + growth.slack
    np.testing.assert_array_equal(acc.take_grad(40, timeout=0), value)


@only_local("others cost more than this shows")
@pytest.mark.parametrize("ids", [[], [7]], ids=["empty", "one row"])
@pytest.mark.slow
def test_memory_is_bounded_for_many_tiny_or_empty_gradients(make, growth, ids):
    acc = make.sparse("float32", (None, 1))
    indices, rows = np.array(ids, np.int64), np.ones((len(ids), 1), np.float32)
    for _ in range(6000):
        acc.apply_grad(indices, rows)
    assert growth.bytes() < 3 * MIB
    assert acc.take_grad(6000, timeout=0).num_gradients == 6000


@pytest.mark.no_ray
@pytest.mark.slow
def test_memory_of_deferred_gradients_is_bounded_once_they_are_in_a_round(make, growth):
    acc = make.sparse("float32", (1000, 16), staleness=gq.Defer())
    acc.set_global_step(1)
    ids, rows = np.arange(100), np.ones((100, 16), np.float32)
    for _ in range(1000):
        assert acc.apply_grad(ids, rows, local_step=0).status is gq.ApplyStatus.DEFERRED
    accept(acc, ids, rows, local_step=1)
    acc.take_grad(1, timeout=0)
    assert growth.bytes() <= MIB + 3 * 100 * (16 * 4 + 8) + growth.slack
    assert acc.take_grad(1000, timeout=0).num_gradients == 1000
