"""A `DataLoader`'s forked workers can read the parameters and tables of the training process."""

import contextlib
import copy
import os

import pytest

import gradquorum as gq
from tests.support import TIMEOUT
from tests.torch.workers.pool.local.test_memory import MIB, resident
from tests.torch.workers.pool.local.test_moving import forked, growth, loss_of, ones, span

torch = pytest.importorskip("torch")
is_deferring = pytest.importorskip("tests.torch.weights.programs").is_deferring
PlainLoop = pytest.importorskip("tests.torch.workers.pool.plain_loop").PlainLoop
nn, data, gqt = torch.nn, torch.utils.data, gq.torch

pytestmark = [
    pytest.mark.usefixtures("preloaded_torch"),
    pytest.mark.linux,
    pytest.mark.filterwarnings("ignore:.*fork", "ignore:Sparse invariant checks are implicitly disabled"),
]

FORK = {"num_workers": 1, "multiprocessing_context": "fork", "timeout": TIMEOUT}
IDS = torch.arange(8)


def in_worker(**functions):
    """Fork a persistent loader worker. Return a function that runs one of `functions` in it, as one epoch."""
    names = []
    loader = data.DataLoader(
        {name: name for name in functions},
        sampler=names,
        collate_fn=lambda batch: functions[batch[0]](),
        persistent_workers=True,
        **FORK,
    )
    list(loader)

    def ask(name):
        names[:] = [name]
        [result] = loader
        return result

    return ask


def test_workers_read_a_view_of_a_large_table_and_a_small_frozen_table():
    large, frozen = nn.Embedding(100_000, 64, sparse=True), nn.Embedding.from_pretrained(torch.randn(100, 4))
    with gqt.WorkerPool(nn.ModuleList([large, frozen]), 0):
        [[rows]] = data.DataLoader(data.TensorDataset(large.weight.detach()[:1000]), 1000, **FORK)
        assert torch.equal(rows, large.weight[:1000])
        [rows] = data.DataLoader(range(100), 100, collate_fn=lambda ids: frozen(torch.tensor(ids)), **FORK)
        assert torch.equal(rows, frozen.weight)


@pytest.mark.parametrize(("num_bytes", "seen"), [(640, 1), (20 * MIB, 2)], ids=["copy", "live"])
@pytest.mark.parametrize("keeps_view", [False, True])
def test_persistent_worker_keeps_its_writes_private_and_outlives_the_pool(num_bytes, seen, keeps_view):
    with gqt.WorkerPool(model := ones(num_bytes), 0):
        kept = model.state_dict(keep_vars=not keeps_view)
        ask = in_worker(read=lambda: span(model.weight), write=lambda: span(model.weight.data[0].fill_(7)))
        model.weight.data.fill_(2)
        assert (ask("read"), ask("write")) == ((seen, seen), (7, 7))
    assert (ask("read"), span(kept["weight"])) == ((seen, 7), (2, 2))


def test_worker_keeps_old_values_when_the_parent_replaces_a_parameter():
    def replace():
        history.append(model.weight.data)
        model.weight.data = model.weight.data + 1
        list(pool.backward(loss_of, [0]))

    history = []
    with gqt.WorkerPool(model := ones(20 * MIB), 0) as pool:
        replace()
        ask = in_worker(read=lambda: (span(history[0]), span(model.weight)), write=lambda: span(history[0][0].zero_()))
        assert (ask("write"), span(history[0])) == ((0, 0), (1, 1))
        replace()
        history.clear()
        assert ask("read") == ((0, 1), (2, 2))


@pytest.mark.skipif("asan" in os.environ.get("LD_PRELOAD", ""), reason="the sanitizer has memory of its own")
def test_fork_and_close_after_the_workers_exit_do_not_duplicate_the_table():
    with gqt.WorkerPool(model := ones(48 * MIB), 0) as pool:
        before = resident("Anon")
        [(seen, after)] = data.DataLoader([0], collate_fn=lambda _: (span(model.weight), resident("Anon")), **FORK)
        assert seen == (1, 1)
        assert max(after - before, growth(pool.close)[1]) < 16 * MIB


def sum_of(model, ids):
    return model(ids).sum()


def train(pool, optimizer, batches):
    for _ in pool.backward(sum_of, batches):
        optimizer.step()


@pytest.mark.parametrize("has_pool", [False, True])
def test_worker_sees_a_keyed_table_grow_and_evict(has_pool):
    def write():
        with pytest.raises(gq.ClosedError) as raised:
            model.assign(IDS, torch.zeros(8, 2))
        return str(raised.value)

    ids = torch.arange(0, 30_000, 97)
    model = gqt.KeyedEmbedding(2, evict_after=2)
    optimizer = gqt.optim.Adagrad(model.parameters(), 1.0)
    reads = {
        "lookup": lambda: model(ids).tolist(),
        "copy": lambda: copy.deepcopy(model)(ids).tolist(),
        "state": lambda: {name: one.tolist() for name, one in model.state_dict().items()},
    }
    with gqt.WorkerPool(model, 0) if has_pool else contextlib.nullcontext(PlainLoop(model, 1)) as pool:
        ask = in_worker(**reads, write=write)
        for batch in torch.arange(30_000).split(5000):
            train(pool, optimizer, [batch])
            model.remove(batch[:200])
            assert {name: ask(name) for name in reads} == {name: read() for name, read in reads.items()}
        assert "only by the process that created it" in ask("write")


def sparsified():
    model = gqt.sparsify(ones(20 * MIB))
    return model, gqt.optim.Adam(model.parameters(), 0.1)


@pytest.mark.parametrize("num_steps_before", [0, 4])
def test_worker_looks_up_the_current_rows_of_a_sparsified_table(num_steps_before):
    def read():
        return model(IDS.view(2, 4)).tolist(), model.weight.data[IDS].tolist()

    model, optimizer = sparsified()
    with gqt.WorkerPool(model, 0) as pool:
        train(pool, optimizer, IDS[:num_steps_before, None])
        ask = in_worker(read=read)
        for _ in range(2):
            optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))  # This reallocates the moments.
            assert ask("read") == read()
            train(pool, optimizer, IDS[:, None])
            assert ask("read") == read()
            assert is_deferring(model.weight)
    assert ask("read") == read()


def test_child_gets_a_private_copy_when_it_reads_a_whole_sparsified_table():
    def read_all():
        return model.weight.clone()[IDS].tolist()

    def read_moment():
        with pytest.raises(gq.ClosedError) as raised:
            optimizer.state[model.weight]["exp_avg"][IDS]
        return str(raised.value)

    model, optimizer = sparsified()
    with gqt.WorkerPool(model, 0) as pool:
        train(pool, optimizer, IDS[:, None])
        rows = model(IDS).tolist()
        ask = in_worker(all=read_all, moment=read_moment)
        with forked(read_all) as ask_other:
            assert ask_other() == rows
        assert "optimizer's state" in ask("moment")
        assert ask("all") == model(IDS).tolist() == rows
        assert is_deferring(model.weight)
        train(pool, optimizer, IDS[:, None])
        assert ask("all") == rows


def test_worker_keeps_its_copy_after_sending_a_view_of_a_sparsified_table():
    model, optimizer = sparsified()
    with gqt.WorkerPool(model, 0) as pool:
        ask = in_worker(view=lambda: model.weight.data[:2], read=lambda: (span(model(IDS)), span(model.weight)))
        assert span(ask("view")) == (1, 1)
        train(pool, optimizer, IDS[:, None])
        assert ask("read") == ((1, 1), (1, 1))


def test_worker_never_sees_partially_updated_rows():
    def read(_):
        return {tuple(model(IDS)[:, 0].tolist()) for _ in range(200)}

    model, optimizer = sparsified()
    with gqt.WorkerPool(model, 0) as pool:
        train(pool, optimizer, IDS[:, None])
        loader = data.DataLoader([0], collate_fn=read, persistent_workers=True, **FORK)
        for _ in range(4):
            train(pool, optimizer, IDS[:3, None])
            epoch = iter(loader)
            model.state_dict()
            assert list(epoch) == [{tuple(model(IDS)[:, 0].tolist())}]
