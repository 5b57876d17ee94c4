"""A new chief does not train on the gradients of workers that read an earlier chief's `shared_table`."""

import gc
import weakref

import pytest

import gradquorum as gq
from tests.support import TIMEOUT, wait_until
from tests.targets.server import children
from tests.targets.server.running import exit_code, start

SHAPE = 37, 1


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    """Forget the shared memory that earlier tests have left in this process."""
    monkeypatch.setattr("gradquorum.tables.ages._made_at", weakref.WeakKeyDictionary())
    monkeypatch.setattr("gradquorum.api.orphans.has_shared_tensors", lambda: False)


def open_accumulator(server, name):
    options = {"target": server.address, "expected_workers": 1, "max_per_worker": 1}
    return gq.SparseConditionalAccumulator("float32", SHAPE, name, **options)


def train(acc, table, num_rounds):
    for gradient in acc.rounds(1, num_rounds=num_rounds, timeout=TIMEOUT):
        table[gradient.indices] -= 0.5 * gradient.values


@pytest.fixture
def tables(server, name):
    """A list with the table of a chief that has gone after two steps. Its worker waits for the next one."""
    tables = [gq.shared_table(SHAPE, "float32")]
    with open_accumulator(server, name) as acc:
        worker = start(children.descend, server.address, name, tables[0])
        train(acc, tables[0], 2)
        wait_until(acc.num_accumulated)
    yield tables
    gq.attach(name, server.address).close(for_all=True)
    assert exit_code(worker) == 0


CHIEFS = {
    "rounds": lambda acc: acc.rounds(1),
    "take_grad": lambda acc: acc.take_grad(1),
    "run": lambda acc: gq.SyncReplicas(acc, 1, num_workers=1, update=print).run(1),
}


@pytest.mark.parametrize("consistent", [False, True])
@pytest.mark.parametrize("chief", CHIEFS)
def test_chief_with_a_new_table_raises_and_takes_nothing(server, name, tables, chief, consistent):
    tables[:] = [gq.shared_table(SHAPE, "float32", consistent=consistent)]
    gc.collect()  # A new chief would not have the old table.
    acc = open_accumulator(server, name)
    with pytest.raises(gq.InvalidArgumentError, match=r"earlier chief.*close\(for_all=True\).*repeat this call"):
        CHIEFS[chief](acc)
    assert (acc.global_step, acc.num_accumulated()) == (2, 1)
    assert acc.take_grad(1, timeout=0).step == 2


def test_chief_that_has_the_workers_table_goes_on(server, name, tables):
    tables.append(gq.shared_table(SHAPE, "float32"))
    train(open_accumulator(server, name), tables[0], 30)
    assert tables[0][0, 0] == 1


def test_chief_without_shared_memory_goes_on(server, name, tables):
    tables.clear()
    gc.collect()
    assert open_accumulator(server, name).take_grad(1, timeout=0).step == 2


def test_worker_that_has_replaced_a_dead_one_is_no_orphan(server, name):
    with open_accumulator(server, name) as earlier:
        with earlier.worker(0) as worker:
            worker.apply_grad([0], [[1.0]])
        table, successor = gq.shared_table(SHAPE, "float32"), earlier.worker(0)
        train(open_accumulator(server, name), table, 1)
        assert successor.begin() == 1


def test_worker_that_has_only_joined_is_no_orphan(server, name):
    early = open_accumulator(server, name).worker(0)
    table, acc = gq.shared_table(SHAPE, "float32"), open_accumulator(server, name)
    early.apply_grad([0], table[[0]] - 1)
    train(acc, table, 1)
    assert table[0, 0] == 0.5
