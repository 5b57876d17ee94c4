"""A worker whose parameters do not follow the chief's updates gets an error."""

import copy
import itertools
import time

import pytest

import gradquorum as gq
from gradquorum.api import base
from tests.interpreters import TORCH, run_python
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
pytestmark = pytest.mark.linux

NUM_STEPS = 30


@pytest.fixture
def chief_elsewhere(monkeypatch):
    """Let the worker believe that another process takes the rounds."""
    monkeypatch.setattr(base.AbstractAccumulator, "_has_chief_here", lambda self: False)


def train(chief, own, follow=None, *, lr=0.1, through="worker", every=1, warm_up=0):
    """Run a chief and one worker in turns. The worker computes on `own`, and calls `follow` before some steps."""
    optimizer = torch.optim.SGD(chief.parameters(), lr)
    with gq.AccumulatorGroup(gqt.module_specs(chief)) as group, group.worker(0) as worker:
        for step in itertools.islice(worker, NUM_STEPS):
            optimizer.param_groups[0]["lr"] = lr * (step >= warm_up)
            if follow is not None and step % every == 0:
                with torch.no_grad():
                    follow(own.weight, chief.weight)
            own.zero_grad()
            (own(torch.tensor([3])) - 1).square().sum().backward()
            if through == "worker":
                gqt.apply_grad(worker, own)
            elif through == "group":
                gqt.apply_grad(group, own, local_step=step)
            else:
                gqt.apply_grad(worker, {"weight": own.weight.grad})
            gqt.assign_grads(dict(chief.named_parameters()), group.take(1))
            optimizer.step()
            group.publish()
        return group.global_step


@pytest.fixture(params=[False, True], ids=["dense", "sparse"])
def models(request, chief_elsewhere):
    chief = torch.nn.Embedding(5, 2, sparse=request.param)
    return chief, copy.deepcopy(chief)


@pytest.mark.parametrize("through", ["worker", "group"])
def test_private_parameters_that_never_change_raise(models, through):
    with pytest.raises(gq.InvalidArgumentError, match=r"20 steps have changed none.*share_memory"):
        train(*models, through=through)


@pytest.mark.parametrize("holder", ["state_dict", "numpy"])
def test_private_parameters_raise_even_if_something_else_refers_to_their_memory(models, holder):
    chief, own = models
    kept = own.state_dict() if holder == "state_dict" else own.weight.detach().numpy()
    with pytest.raises(gq.InvalidArgumentError, match="share_memory"):
        train(chief, own)
    del kept


@pytest.mark.parametrize("has_optimizer", [False, True])
def test_thread_with_a_deep_copy_raises_in_the_chief(run_thread, has_optimizer):
    def work(own):
        with sync.worker(0) as worker:
            for _ in worker:
                own.zero_grad()
                (own.weight - 1).square().sum().backward()
                gqt.apply_grad(worker, own)

    model = torch.nn.Linear(1, 1, bias=False)
    group = gq.AccumulatorGroup(gqt.module_specs(model), expected_workers=1, max_per_worker=1)
    update = torch.optim.SGD(model.named_parameters(), 0.1) if has_optimizer else lambda gradients: None
    with gq.SyncReplicas(group, 1, num_workers=1, update=update) as sync:
        working = run_thread(work, copy.deepcopy(model))
        with pytest.raises(gq.InvalidArgumentError, match=r"For threads, set each parameter's \.data"):
            sync.run(200, timeout=TIMEOUT)
    assert isinstance(working.error(), gq.InvalidArgumentError)


@pytest.mark.parametrize("has_optimizer", [False, True])
def test_thread_may_use_the_own_model_of_a_chief_that_only_collects_gradients(run_thread, has_optimizer):
    class Collector(torch.optim.SGD):
        def step(self):
            pass

    def work():
        with sync.worker(0) as worker:
            for _ in itertools.islice(worker, NUM_STEPS):
                model.weight.grad = torch.ones(1, 1)
                # A function does not show which parameters it updates, so the worker must pass `.grad`.
                gqt.apply_grad(worker, model if has_optimizer else {"weight": model.weight.grad}, wait=True)

    model = torch.nn.Linear(1, 1, bias=False)
    group = gq.AccumulatorGroup(gqt.module_specs(model), expected_workers=1, max_per_worker=1)
    update = Collector(model.named_parameters(), 0.1) if has_optimizer else lambda gradients: None
    with gq.SyncReplicas(group, 1, num_workers=1, update=update) as sync:
        working = run_thread(work)
        assert sync.run(None, timeout=TIMEOUT) == NUM_STEPS
    working.result()


def test_thread_may_use_the_chiefs_own_model_at_a_rate_of_zero():
    model = torch.nn.Embedding(5, 2)
    assert train(model, model, lr=0.0) == NUM_STEPS


def test_thread_may_share_its_memory_with_a_chief_at_a_rate_of_zero():
    chief, own = (torch.nn.Embedding(5, 2) for _ in range(2))
    own.weight.data = chief.weight.data
    assert train(chief, own, lr=0.0) == NUM_STEPS


def test_parameters_in_a_shared_table_may_stay_the_same(models):
    chief, own = models
    own.weight.data = torch.from_numpy(gq.shared_table((5, 2), "float32"))
    assert train(chief, own, lr=0.0) == NUM_STEPS


def test_single_private_parameter_raises(chief_elsewhere):
    table = torch.nn.Embedding(5, 2, sparse=True)
    table(torch.tensor([3])).sum().backward()
    with gq.SparseConditionalAccumulator("float32", (5, 2)) as acc, pytest.raises(gq.InvalidArgumentError):
        for _ in itertools.islice(worker := acc.worker(0), NUM_STEPS):
            gqt.apply_grad(worker, table.weight)
            acc.take_grad(1)
            acc.publish()
        worker.leave()


FOLLOWERS = {
    "copy_": lambda own, chief: own.copy_(chief),
    "new data": lambda own, chief: setattr(own, "data", chief.detach().clone()),
}


@pytest.mark.parametrize("lr", [0.0, 0.1])
@pytest.mark.parametrize("how", FOLLOWERS)
def test_worker_may_copy_the_weights_even_at_a_rate_of_zero(models, how, lr):
    assert train(*models, FOLLOWERS[how], lr=lr) == NUM_STEPS


@pytest.mark.parametrize(("warm_up", "through"), [(0, "worker"), (15, "worker"), (25, "grad")])
def test_worker_may_copy_the_weights_through_data(models, warm_up, through):
    assert train(*models, lambda own, chief: own.data.copy_(chief), warm_up=warm_up, through=through) == NUM_STEPS


def test_worker_that_copies_the_weights_only_every_25_steps_passes_its_gradients(models):
    with pytest.raises(gq.InvalidArgumentError, match=r"pass each one's \.grad"):
        train(*models, FOLLOWERS["copy_"], every=25)
    assert train(*models, FOLLOWERS["copy_"], every=25, through="grad") == NUM_STEPS


def test_shared_parameters_may_stay_the_same(models):
    chief, own = models
    assert train(chief, own.share_memory(), lr=0.0) == NUM_STEPS


def test_fixed_model_may_submit_its_gradients_as_tensors(models):
    assert train(*models, through="grad") == NUM_STEPS


FORKED = """
import multiprocessing, torch
import gradquorum as gq

def work(sync, model, errors):
    try:
        with sync.worker(0) as worker:
            for _ in worker:
                model.zero_grad()
                (model.weight - 1).square().sum().backward()
                gq.torch.apply_grad(worker, model, wait=True)
    except gq.InvalidArgumentError as error:
        errors.put(str(error))

torch.set_num_threads(1)
model, fork = torch.nn.Linear(1, 1, bias=False), multiprocessing.get_context("fork")
errors, optimizer = fork.SimpleQueue(), torch.optim.SGD(model.named_parameters(), 0.1)
with gq.Server() as server:
    group = server.group(gq.torch.module_specs(model), expected_workers=1, max_per_worker=1)
    with gq.SyncReplicas(group, 1, num_workers=1, update=optimizer) as sync:
        child = fork.Process(target=work, args=(sync, model, errors))
        child.start()
        try:
            sync.run(200, timeout=60)
        except gq.UnavailableError:
            print("the chief stopped at step", group.global_step)
    child.join()
print(errors.get())
"""


@pytest.mark.long
def test_forked_worker_without_shared_memory_stops_the_chief():
    printed = run_python("-c", FORKED, preload=TORCH).stdout
    assert "the chief stopped at step 20\n" in printed and "share_memory()" in printed


RESTARTED = """
import sys, torch
import gradquorum as gq

model = torch.nn.Linear(1, 1, bias=False).share_memory()
group = gq.attach("model", sys.argv[1])
try:
    gq.SyncReplicas(group, 1, num_workers=1, update=torch.optim.SGD(model.named_parameters(), 0.1)).run(1)
except gq.InvalidArgumentError as error:
    print(error)
"""


@pytest.mark.long
def test_new_chief_with_a_shared_model_rejects_the_workers_of_an_earlier_one():
    with gq.Server() as server:
        group = server.group({"weight": gq.DenseSpec("float32", (1, 1))}, "model", expected_workers=1, max_per_worker=1)
        group.worker(0).apply({"weight": [[1.0]]})
        time.sleep(0.05)  # Linux rounds a process's start down to 10 ms.
        assert "as for an earlier chief" in run_python("-c", RESTARTED, server.address).stdout
        assert group.num_accumulated() == 1
