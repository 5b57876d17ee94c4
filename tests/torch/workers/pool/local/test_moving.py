"""Moving parameters into and out of shared memory, and using them in a forked child."""

import contextlib
import multiprocessing
import os
import sys
import tempfile

import pytest

import gradquorum as gq
from tests.pool.support import shared_files
from tests.support import TIMEOUT
from tests.torch.workers.pool.local.test_memory import MIB, resident

torch = pytest.importorskip("torch")

pytestmark = [
    pytest.mark.usefixtures("preloaded_torch"),
    pytest.mark.linux,
    pytest.mark.filterwarnings("ignore:.*fork", "ignore:Sparse invariant checks are implicitly disabled"),
]


def ones(num_bytes):
    model = torch.nn.Embedding(num_bytes // 64, 16, sparse=True, device="meta").to_empty(device="cpu")
    torch.nn.init.ones_(model.weight)
    return model


def span(tensor):
    return tensor.min().item(), tensor.max().item()


def loss_of(model, row):
    return model(torch.tensor([row])).mean()


@contextlib.contextmanager
def forked(function):
    """Fork, and yield a callable that runs `function` in the child and returns its result or error message."""
    fork = multiprocessing.get_context("fork")
    ours, theirs = fork.Pipe()

    def run():
        torch.set_num_threads(1)  # With or without a pool, PyTorch would wait for the parent's threads.
        theirs.recv()
        try:
            theirs.send(function())
        except gq.ClosedError as error:
            theirs.send(str(error))

    def ask():
        ours.send(None)
        assert ours.poll(TIMEOUT)
        return ours.recv()

    child = fork.Process(target=run)
    child.start()
    theirs.close()
    try:
        yield ask
    finally:
        child.kill()
        child.join()


@pytest.mark.parametrize("num_bytes", [640, 20 * MIB])
def test_each_child_keeps_the_values_from_the_time_of_its_fork(num_bytes):
    model = ones(num_bytes)
    with gq.torch.WorkerPool(model, 0) as pool:
        view = model.state_dict()["weight"]
        with forked(lambda: span(model.weight)) as first:
            view[-1] = 2
            with forked(lambda: span(view)) as second:
                view.fill_(3)
                pool.close()
                assert (first(), second(), span(model.weight)) == ((1, 1), (1, 2), (3, 3))


def test_writes_in_a_child_do_not_reach_the_parent():
    def load():
        model.load_state_dict({"weight": torch.zeros(10, 16)})
        return span(model.weight)

    with gq.torch.WorkerPool(model := ones(640), 0), forked(load) as ask:
        assert (ask(), span(model.weight)) == ((0, 0), (1, 1))


def test_child_gets_an_error_if_no_memory_is_left_for_its_copy(monkeypatch):
    monkeypatch.setattr("gradquorum.core.system.segments.available_bytes", lambda: MIB)
    with gq.torch.WorkerPool(model := ones(20 * MIB), 0), forked(model.state_dict) as ask:
        assert "forked child" in ask()


def test_child_reads_a_keyed_table_only_until_the_parent_changes_it():
    def read():
        return model.state_dict()["weight"].tolist()

    model = gq.torch.KeyedEmbedding(1)
    model.assign(torch.tensor([7]), torch.ones(1, 1))
    with forked(read) as early, forked(read) as late:
        assert early() == [[1.0]]
        model.assign(torch.tensor([7]), torch.zeros(1, 1))
        assert "since the fork" in late()


def growth(call):
    """Return a call's result and this process's peak memory growth, sampled whenever a function of the pool returns."""
    sizes = [resident("Anon") + resident("Shmem")]

    def note(frame, event, argument):
        if event.endswith("return") and any(part in frame.f_code.co_filename for part in ("pool/local", "segments")):
            sizes.append(resident("Anon") + resident("Shmem"))

    sys.setprofile(note)
    try:
        return call(), max(sizes[1:]) - sizes[0]
    finally:
        sys.setprofile(None)


@pytest.mark.skipif("asan" in os.environ.get("LD_PRELOAD", ""), reason="the sanitizer has memory of its own")
@pytest.mark.parametrize("keeps_view", [False, True])
def test_opening_and_closing_do_not_duplicate_the_table(keeps_view):
    gq.torch.WorkerPool(ones(64), 0).close()  # The first pool of a process imports modules, which take memory too.
    model = ones(48 * MIB + 64)
    files = shared_files()
    pool, opening = growth(lambda: gq.torch.WorkerPool(model, 0))
    assert [step.loss for step in pool.backward(loss_of, [0])] == [1]
    kept = [model.weight]
    if keeps_view:
        kept.append(model.state_dict()["weight"])
    _, closing = growth(pool.close)
    assert max(opening, closing) < 16 * MIB
    assert {span(one) for one in kept} == {(1, 1)}
    assert keeps_view or model.weight.untyped_storage().resizable()
    assert shared_files() <= files


@pytest.mark.parametrize(
    ("keep", "as_tensor"),
    [
        (lambda weight: weight.detach()[5:], lambda view: view),
        (lambda weight: weight.detach().numpy(), torch.from_numpy),
        (lambda weight: weight.untyped_storage(), lambda storage: torch.empty(0).set_(storage)),
    ],
    ids=["view", "array", "storage"],
)
def test_views_of_a_parameter_keep_their_values_after_close(keep, as_tensor):
    model = ones(MIB)
    before = keep(model.weight)
    with gq.torch.WorkerPool(model, 0):
        during = keep(model.weight)
    assert span(as_tensor(before)) == span(as_tensor(during)) == span(model.weight) == (1, 1)


def test_array_that_shares_its_memory_with_a_parameter_keeps_its_values():
    array = torch.ones(MIB, 1).numpy().copy()
    with gq.torch.WorkerPool(torch.nn.Embedding.from_pretrained(torch.from_numpy(array)), 0):
        assert span(array) == (1, 1)


@pytest.mark.parametrize(("num_bytes", "num_steps"), [(64, 60), (9 * MIB, 6)])
def test_kept_old_parameter_values_hold_no_file_descriptors(num_bytes, num_steps):
    history = []
    files = shared_files()
    with gq.torch.WorkerPool(model := ones(num_bytes), 0) as pool:
        for step in pool.backward(loss_of, [0] * num_steps):
            history.append((step.loss, model.weight.data))
            model.weight.data = model.weight.data + 1
        assert len(shared_files() - files) <= 2
    assert [(loss, *span(values)) for loss, values in history] == [(n + 1,) * 3 for n in range(num_steps)]


def test_pool_keeps_nothing_in_the_temporary_folder(monkeypatch):
    with tempfile.TemporaryDirectory() as folder:
        monkeypatch.setattr(tempfile, "tempdir", folder)
        with gq.torch.WorkerPool(ones(64), 0) as pool:
            assert [step.loss for step in pool.backward(loss_of, [0])] == [1]
            assert not [name for name in os.listdir(folder) if name.startswith("gradquorum")]
