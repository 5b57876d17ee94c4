"""A keyed table's memory use, and the correctness of lookups while entries and slots are reused."""

import collections
import os
import subprocess
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.engine import get_engine
from gradquorum.core.system import growing
from gradquorum.tables import key_index, sweep
from tests.support import STRICT_PYTHON
from tests.tables.churning import INIT, check_lookup, churn, make, num_bytes, update

pytestmark = pytest.mark.linux


def run(program):
    command = [*STRICT_PYTHON, "-W", "ignore:This process", "-m", "tests.tables.churning", program]
    subprocess.run(command, cwd=Path(__file__).parents[2], check=True, timeout=110)


@pytest.fixture
def small_steps(monkeypatch):
    monkeypatch.setattr(growing, "_STEP_BYTES", 1 << 14)


@pytest.mark.slow
def test_100_readers_see_no_wrong_row_and_killing_them_does_not_block_the_writer():
    run("killed_readers")


@pytest.mark.slow
@pytest.mark.skipif("LD_PRELOAD" in os.environ, reason="AddressSanitizer needs the whole address space")
def test_table_grows_until_it_fills_the_address_space():
    run("limited_address_space")


@pytest.mark.parametrize("kernel", ["find_keys", "gather_rows"])
def test_lookup_overlapping_sweeps_never_returns_another_ids_row(engine, monkeypatch, kernel):
    table, kind = make(evict_after=3, engine=engine), type(get_engine(engine))
    churn(table, 20)
    original = getattr(kind, kernel)

    def overtaken(self, *arguments):
        monkeypatch.undo()
        churn(table, 20)
        return original(self, *arguments)

    monkeypatch.setattr(kind, kernel, overtaken)
    check_lookup(table)
    assert table.clock == 40


def test_reused_slot_has_a_fresh_row_and_fresh_state(engine):
    table = make(evict_after=1, engine=engine)
    for number in range(20):
        update(table, ids := np.arange(500) + 500 * number, 3.0)
        np.testing.assert_array_equal(table.lookup(ids), INIT.draw(0, "emb", ids, 2) - 3 / np.sqrt(10))
    assert table._index.slots.end < 5000


@pytest.mark.parametrize("admit_after", [1, pytest.param(2, marks=pytest.mark.slow)])
def test_memory_stays_flat_when_ids_never_come_back(small_steps, admit_after):
    table, sizes = make(admit_after=admit_after, evict_after=10), []
    for _ in range(6):
        churn(table, 40)
        sizes.append(num_bytes(table))
    assert max(sizes) <= 1.05 * sizes[0]


def test_memory_stays_flat_when_the_same_ids_expire_and_come_back(small_steps):
    table = make(evict_after=1)
    for number in range(100):
        update(table, np.arange(500) + number % 2 * 500)
    assert table._index.slots.end < 5000


@pytest.mark.slow
def test_id_pending_admission_costs_at_most_48_bytes(small_steps):
    table = make(admit_after=2)
    churn(table, 80, size=1000)
    for _ in range(120):  # The index doubles twice during this loop.
        churn(table, 1, size=1000)
        assert num_bytes(table) <= 48 * 1000 * table.clock


def test_assigning_to_existing_ids_allocates_no_memory(small_steps):
    table, ids = make(16), np.arange(5000)
    table.assign(ids, np.ones((5000, 16)))
    before = num_bytes(table)
    table.assign(ids, np.zeros((5000, 16)))
    assert num_bytes(table) == before


def test_table_is_not_swept_before_any_id_can_have_expired():
    tables = make(evict_after=100), make()
    for table in tables:
        churn(table, 50)
    assert tables[0]._index.version == tables[1]._index.version


def test_assigning_reserved_rows_in_pieces_allocates_no_memory(small_steps, monkeypatch):
    table, ids = make(evict_after=2), np.arange(20_000) + 10**9
    churn(table, 5)
    table.reserve(len(ids))
    monkeypatch.delattr(os, "posix_fallocate")
    for piece in np.split(ids, 10):
        table.assign(piece, np.ones((len(piece), 2)))
    assert (table.lookup(ids) == 1).all()


def test_failed_sweep_leaves_no_stale_cells(monkeypatch):
    table = make()
    churn(table, 1)
    add_keys = type(table._index._engine).add_keys

    def failing(*arguments):
        add_keys(*arguments)
        raise MemoryError

    with monkeypatch.context() as patch, pytest.raises(MemoryError):
        patch.setattr(type(table._index._engine), "add_keys", failing)
        table.reserve(2000)
    table.reserve(2000)
    assert np.count_nonzero(table._index._cells(table._index.version)) == len(table)


def test_exceeding_the_index_capacity_raises_resource_exhausted(monkeypatch):
    table = make()
    monkeypatch.setattr(sweep, "_MAX_CELLS", 1024)
    churn(table, 1)
    with pytest.raises(gq.ResourceExhaustedError, match="use more shards"):
        churn(table, 1)
    assert (table.clock, len(table)) == (1, 550)


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_uniform_is_bitwise_identical_to_the_initializer_on_both_engines(engine, dtype):
    init, ids = gq.init.Uniform(-0.05, 0.3), np.array([0, -1, 2**63 - 1, -(2**63), *range(1, 2000)])
    group = gq.AccumulatorGroup({"emb": gq.SparseSpec(dtype, (None, 19), keyed=True)}, engine=engine)
    rows = gq.Parameters(group, gq.optim.SGD(), init=init, seed=5).lookup({"emb": ids})["emb"]
    assert rows.tobytes() == init.draw(5, "emb", ids, 19).astype(dtype).tobytes()


def test_releasing_memory_needs_no_address_space(monkeypatch):
    file = growing.GrowingFile()
    (array := file.reserve(0, np.int64, (), 1 << 16)).fill(1)
    monkeypatch.delattr(growing.GrowingFile, "_map")
    file.release(0)
    assert os.fstat(file.handle.descriptor).st_blocks * 512 < array.nbytes and not array.any()


def test_removed_rows_are_zeroed_and_their_memory_is_reused():
    table = make()
    for number in range(30):
        update(table, ids := np.arange(500) + 500 * number, 3.0)
        table.remove(ids)
    assert table._index.slots.end == 501 and table._index._entries.end < 2000
    assert not np.any(table._columns())


def test_lookup_overlapping_a_removal_never_returns_another_ids_row(monkeypatch):
    table = make()
    update(table, np.array([1]))

    def overtaken(places):
        monkeypatch.undo()
        table.remove(np.array([1]))
        update(table, np.array([2]))
        return table._gather(places)

    monkeypatch.setattr(table, "_gather", overtaken)
    assert not table.lookup(np.array([1]), initialize_missing=False).any()


@pytest.fixture
def gradual(monkeypatch):
    """Make small tables sweep incrementally, as large tables do."""
    monkeypatch.setattr(key_index, "_LARGE", 64)
    monkeypatch.setattr(key_index, "_SWEEP_FROM", 8)
    monkeypatch.setattr(key_index, "_FREED_BYTES", 1 << 12)
    for module in key_index, sweep:
        monkeypatch.setattr(module, "PIECE", 32)


@pytest.mark.parametrize("evict_after", [None, 200])
def test_incremental_sweep_moves_a_bounded_number_of_ids_per_update(gradual, monkeypatch, evict_after):
    table, moved = make(evict_after=evict_after), collections.Counter()
    churn(table, 100, size=16)
    add_keys = type(table._engine).add_keys

    def counting(engine, cells, salt, ids, numbers):
        moved[table.clock] += len(ids)
        add_keys(engine, cells, salt, ids, numbers)

    monkeypatch.setattr(type(table._engine), "add_keys", counting)
    churn(table, 400, size=16)
    assert 100 < max(moved.values()) < 400
    assert len(table) == 16 * (evict_after or 500) + 50 > table._index.slots.end / 1.5


@pytest.mark.parametrize(("admit_after", "evict_after"), [(1, None), (1, 60), (2, 90)])
def test_incremental_sweep_does_not_change_the_results_of_writes(request, admit_after, evict_after):
    def history():
        table, rng = make(admit_after=admit_after, evict_after=evict_after), np.random.default_rng(0)
        seen, num_during = [], 0
        for number in range(600):
            ids = rng.choice(300 + 2 * number, 200, replace=False)
            update(table, ids[:6], 1.0)
            table.remove(ids[6:8])
            assigned = ids[8:] if number % 97 == 0 else ids[8:9]
            table.assign(assigned, np.full((len(assigned), 2), float(number)))
            seen.append((len(table), hash(table.lookup(np.arange(1500)).tobytes())))
            num_during += table._index._sweep is not None
        return seen, num_during

    expected, _ = history()
    request.getfixturevalue("gradual")
    seen, num_during = history()
    assert seen == expected and num_during > 10


@pytest.mark.parametrize("method", ["_clear", "keep"])
def test_out_of_memory_in_a_sweep_fails_updates_only_once_the_index_is_full(gradual, monkeypatch, method):
    def failing(*_):
        raise gq.ResourceExhaustedError("no memory")

    table = make()
    churn(table, 60, size=16)
    with monkeypatch.context() as patch, pytest.raises(gq.ResourceExhaustedError):
        patch.setattr(sweep.Sweep, method, failing)
        churn(table, 100, size=16)
    assert len(table) == 16 * table.clock + 50 > 0.75 * 2048 - 66
    churn(table, 1, size=16)
    assert table.contains(np.arange(16 * table.clock)).all()


def test_array_keeps_its_rows_when_remapped_and_shrinks_from_the_end(small_steps):
    file = growing.GrowingFile()
    for length in range(1000, 400_000, 1000):
        file.reserve(0, np.int64, (), length)[-1000:] = 1
    array = file.array(0, np.int64, (), length)
    assert array.all() and not file._outgrown
    file.shrink(0, 1 << 20)
    assert 0 < array.sum() == file.capacity(0) < length


@pytest.mark.parametrize("is_granted", [True, False])
def test_array_is_allocated_and_keeps_its_rows_with_or_without_huge_pages(monkeypatch, is_granted):
    if not is_granted:
        monkeypatch.setattr(growing.pages, "_COLLAPSE", -1)
        monkeypatch.setattr(growing.pages, "_POPULATE_WRITE", -1)
    file = growing.GrowingFile()
    file.reserve(0, np.uint8, (), 1 << 20).fill(1)
    read = growing.GrowingFile(file.handle).array(0, np.uint8, (), 11 << 20)
    assert read[: 1 << 20].all()
    array = file.reserve(0, np.uint8, (), 11 << 20)
    assert os.fstat(file.handle.descriptor).st_blocks * 512 >= array.nbytes
    array[0] = array[-1] = 2
    assert read.sum() == (1 << 20) + 3
