"""Lookups and gradient submissions are batched, which does not change the result.

The worker runs in this process, so that the tests can count its calls.
"""

import itertools
import math
from collections import Counter

import pytest

import gradquorum as gq
from gradquorum.pool import schedule
from gradquorum.ray import Target
from gradquorum.targets.ray.client.apply import Sender
from gradquorum.targets.ray.client.calls import Caller
from tests.targets.ray.support import name_of

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
nn = torch.nn
from tests.torch.workers.pool.ray.inline import InlineBackend, replace_actors  # noqa: E402

pytestmark = [pytest.mark.ray, pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")]

BATCHES = list(torch.randint(500, (12, 32, 8), generator=torch.Generator().manual_seed(0)))


@pytest.fixture(autouse=True)
def like_an_actor(ray_pool, monkeypatch):
    replace_actors(monkeypatch)
    monkeypatch.setattr(InlineBackend, "max_tasks", 8)
    monkeypatch.setattr(schedule, "_MAX_REQUEST_SECONDS", 1e6)
    with ray_pool.used():
        yield


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.tables = nn.ModuleList(nn.Embedding(500, 2, sparse=True) for _ in range(7))
        self.tables.append(gqt.KeyedEmbedding(2))
        self.head = nn.Sequential(nn.BatchNorm1d(16), nn.Dropout(0.1), nn.Linear(16, 1))
        self.scale = 1.0

    def forward(self, ids):
        rows = torch.cat([table(ids[:, column]) for column, table in enumerate(self.tables)], 1)
        return self.head(rows).square().mean()


def train(loss_of, batches, batches_per_step=4, **options):
    model = Model()
    optimizer = gqt.optim.Adagrad(model.parameters(), 0.1)
    with gqt.WorkerPool(model, 1, batches_per_step=batches_per_step, target=Target(2), optimizer=optimizer) as pool:
        for step in pool.backward(loss_of, batches, **options):
            optimizer.step()
            yield step


@pytest.mark.parametrize("batches_per_step", [1, 4])
def test_step_with_eight_tables_makes_one_lookup_call_per_shard(monkeypatch, batches_per_step):
    made = Counter()

    def count(caller, method, *arguments, submit=Caller.submit):
        made[name_of(method)] += 1
        return submit(caller, method, *arguments)

    monkeypatch.setattr(Caller, "submit", count)
    by_step = []
    for _ in train(Model.forward, BATCHES[: 3 * batches_per_step], batches_per_step):
        by_step.append(dict(made))
        made.clear()
    assert by_step[1:] == [{"lookup": 2, "put": 2, "offer": 1, "update": 1}] * 2


def test_result_is_bitwise_identical_despite_mispredictions_state_changes_and_lost_replies(monkeypatch):
    def loss_of(model, batch):
        number, ids = batch
        if number == 5:
            model.scale = 3.0
        drawn = model.tables[0](torch.randint(500, (4,))).sum()
        return model(ids.remainder_(500)) * model.scale + drawn * model.head[0].running_mean.sum()

    def lose_the_answer(sender, prepared, thread, attempt=Sender._try_together):
        lost.append(attempt(sender, prepared[:-1], thread))
        return False

    batches = list(enumerate([*BATCHES[:6], *(3 * ids - 700 for ids in BATCHES[:10])]))
    joined = list(train(loss_of, batches))
    lost = []
    monkeypatch.setattr(Sender, "_try_together", lose_the_answer)
    repeated = list(train(loss_of, batches))
    monkeypatch.setattr(InlineBackend, "max_tasks", 1)
    monkeypatch.setattr("gradquorum.torch.workers.pool.ray.lookahead.find_sources", lambda arrays, ids: [])
    assert joined == repeated == list(train(loss_of, batches))
    assert any(lost)


class Unreadable:
    def __reduce__(self):
        return math.sqrt, (-1,)


@pytest.mark.parametrize(("bad", "error"), [(BATCHES[0] + 500, gq.InvalidArgumentError), (Unreadable(), ValueError)])
def test_error_names_the_failing_batch_of_a_request(bad, error, monkeypatch):
    monkeypatch.setattr("gradquorum.pool.reader.unpack_own", lambda batch: None)
    with pytest.raises(error, match=r"for batch 6 \(step 1, slot 2\)"):
        list(train(Model.forward, [*BATCHES[:6], bad, BATCHES[7]]))


def test_timeout_names_all_batches_of_the_late_request(monkeypatch):
    monkeypatch.setattr("gradquorum.pool.dispatcher.RunningClock", lambda pause: itertools.count().__next__)
    steps = train(Model.forward, BATCHES, timeout=1000)
    next(steps)
    monkeypatch.setattr(InlineBackend, "receive", lambda backend, timeout: [])
    with pytest.raises(gq.DeadlineExceededError, match=r"waiting for batch 4 .*, batch 5 .*, batch 6 .*, batch 7 "):
        next(steps)
