"""Pools whose workers are actors on Ray."""

import math
import os
import re
import subprocess
import sys

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.targets.ray.client.session import stamp_seen
from tests.interpreters import ray_authentication
from tests.manual import ROOT, block, sides_of
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
PlainLoop = pytest.importorskip("tests.torch.workers.pool.plain_loop").PlainLoop
pytestmark = [pytest.mark.ray, pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")]

RESUMING_PROGRAM = """
import os
import torch
from torch import nn
import gradquorum as gq
from gradquorum.ray import Target

NUM_NODES = 2
CORES_PER_NODE = 1


def loss_of(model, batch):
    users, items = batch
    scores = (model.user(users) * model.item(items)).sum(1)
    return (scores - (users + items) % 2).square().mean()


model = nn.ModuleDict({name: nn.Embedding(100, 8, sparse=True) for name in ("user", "item")})
optimizer = gq.torch.optim.Adagrad(model.parameters(), 0.5)
saved = {"epoch": 0, "step": 0}
if os.path.exists("checkpoint.pt"):
    saved = torch.load("checkpoint.pt")
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])

with gq.torch.WorkerPool(
    model,
    num_workers=NUM_NODES,
    threads_per_worker=CORES_PER_NODE,
    batches_per_step=NUM_NODES,
    target=Target(num_shards=NUM_NODES),
    optimizer=optimizer,
) as pool:
    pool.step = saved["step"]
    for epoch in range(saved["epoch"], 4):
        for step in pool.backward(loss_of, torch.randint(100, (40, 2, 512))):
            optimizer.step()  # steps the tables on the shards
        print(f"epoch {epoch}: loss {step.loss:.3f}")
        with pool.gathered():  # the tables come into this process
            states = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
            torch.save({"epoch": epoch + 1, "step": pool.step, **states}, "checkpoint.tmp")
        os.replace("checkpoint.tmp", "checkpoint.pt")
"""


@pytest.mark.long
def test_documented_pool_example_trains_on_ray(ray_cluster, capsys):
    before, after = sides_of(block("pool-on-ray"))
    assert block("pool").count(before) == 1
    exec(block("pool").replace(before, after), {"__name__": "__main__"})
    first, *_, last = map(float, re.findall(r"loss (\S+)", capsys.readouterr().out))
    assert last < min(first, 0.1)


@pytest.mark.long
def test_program_that_saves_gathered_tables_resumes(ray_cluster, ray_pool, tmp_path, monkeypatch, capsys):
    def replace_and_die(*paths, replace=os.replace):
        replace(*paths)
        if paths[1] == "checkpoint.pt" and torch.load(paths[1])["epoch"] == 3:
            raise KeyboardInterrupt

    program = RESUMING_PROGRAM
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(os, "replace", replace_and_die)
    with pytest.raises(KeyboardInterrupt):
        exec(program, {"__name__": "__main__"})
    with ray_pool.used():  # This avoids new actors, which take seconds to start.
        exec(program.replace("num_workers=NUM_NODES", "num_workers=0"), names := {"__name__": "__main__"})
    epochs, losses = zip(*re.findall(r"epoch (\d): loss (.*)", capsys.readouterr().out), strict=True)
    assert epochs == ("0", "1", "2", "3") and float(losses[3]) < min(float(losses[2]), 0.05)
    assert names["pool"].step == names["optimizer"].state[names["model"].user.weight]["step"] == 80


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_pytorch_geometric_model_trains_as_in_one_process(ray_cluster):
    models = pytest.importorskip("tests.torch.workers.pool.geometric").layers()
    triples = list(
        torch.randint(5, (7, 3, 16), generator=torch.Generator().manual_seed(0)) * torch.tensor([[6], [1], [5]])
    )

    def train(model, optimizer, pool):
        ranks = []
        for _ in range(3):
            model.train()
            for _ in pool.backward(lambda model, batch: model.loss(*batch), triples):
                optimizer.step()
            ranks.append(model.eval().test(*triples[0], batch_size=32, log=False))
        return ranks

    def make():
        torch.manual_seed(0)
        model = models.ComplEx(30, 5, 4, sparse=True).double()  # Two tables are sparse, and two are dense.
        return model, torch.optim.Adagrad(model.parameters(), 0.1)

    plain, (model, optimizer) = make(), make()
    expected = train(*plain, PlainLoop(plain[0], 2))
    with gqt.WorkerPool(model, 1, batches_per_step=2, seed=0, target="ray", optimizer=optimizer) as pool:
        assert train(model, optimizer, pool) == expected
        # The chief does not wait for an update to finish, so the worker must receive the update's stamp.
        name = pool.parameters._store._session.shared_name
        [step] = pool.backward(lambda model, batch: (model.loss(*batch), stamp_seen(name)), triples[:1])
        assert step.outputs == [stamp_seen(name)] != [(0, 0)]
        # A large attribute that is reordered in place reaches the actors, too.
        model.order = np.arange(100_000)
        for step in pool.backward(lambda model, batch: (model.loss(*batch), model.order[0]), triples):
            assert step.outputs[0] == model.order[0]
            model.order[:] = np.roll(model.order, 1)
    torch.testing.assert_close(model.state_dict(), plain[0].state_dict(), rtol=1e-9, atol=1e-12)


@pytest.mark.long
def test_result_is_bitwise_identical_with_more_shards_more_workers_and_a_dead_node():
    pytest.importorskip("ray")
    # The child gets its own token: an earlier `ray.init` enables authentication with a token that it cannot find.
    environment = os.environ | ray_authentication()
    command = [sys.executable, "-m", "tests.torch.workers.pool.ray.pool_on_raylets"]
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=450)
    assert done.returncode == 0, done.stderr[-5000:]
    calm, death, disturbed = re.findall(r"^(?:loss .*|a node has died)", done.stdout, re.MULTILINE)
    assert death == "a node has died" and calm == disturbed
    assert float(calm.split()[1]) < math.log(2) - 0.05


@pytest.mark.parametrize("when", ["before the step", pytest.param("before the batches", marks=pytest.mark.soak)])
def test_dead_shard_ends_the_loop_and_leaves_the_model_loadable(ray_cluster, when):
    def kill_the_shard():
        [shard] = pool.parameters._store._session.shards
        until_death = shard.keepalive.remote()
        ray_cluster.kill(shard.actor, no_restart=False)
        with pytest.raises(ray_cluster.exceptions.RayActorError):
            ray_cluster.get(until_death, timeout=TIMEOUT)

    model = torch.nn.Embedding(4, 1, sparse=True)
    optimizer, saved = torch.optim.SGD(model.parameters()), {"weight": torch.ones(4, 1)}
    pool = gqt.WorkerPool(model, 0, target="ray", optimizer=optimizer)
    with pytest.raises(gq.UnavailableError, match="resume from your last checkpoint"):
        for _ in pool.backward(lambda model, ids: model(ids).sum(), torch.arange(2)):
            for action in (kill_the_shard, optimizer.step)[:: 1 if when == "before the step" else -1]:
                action()
    with pytest.raises(gq.UnavailableError, match="resume from"):
        pool.close()
    assert np.isnan(model.weight.detach().numpy()).all()
    with pytest.raises(gq.UnavailableError, match="weight: cannot be saved"):
        model.state_dict()
    model.load_state_dict(saved)
    assert model(torch.tensor(1)) == 1
