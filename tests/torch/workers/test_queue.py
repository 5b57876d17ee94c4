"""The queue counts every batch once, with a shared model and with replicas."""

import contextlib
import copy

import pytest

import gradquorum as gq
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")

NUM_BATCHES = 30


class Counter(torch.nn.Module):
    """Under SGD with a rate of 1, each batch adds 1 to its row and to `total`."""

    def __init__(self):
        super().__init__()
        self.uses = torch.nn.Embedding.from_pretrained(torch.zeros(NUM_BATCHES, 1), freeze=False, sparse=True)
        self.total = torch.nn.Parameter(torch.zeros(1))

    def forward(self, batch):
        return -(self.uses(torch.tensor([batch % NUM_BATCHES])) + self.total).sum()


def work(sync, index, model):
    """Train the queue's batches. Worker 0 dies on its first one."""
    with pytest.raises(SystemExit) if index == 0 else contextlib.nullcontext(), sync.worker(index) as worker:
        for batch in worker.batches():
            model.zero_grad()
            model(batch).backward()
            if index == 0:
                raise SystemExit(1)
            gqt.apply_grad(worker, model, wait=True)


def start(run_thread, sync, models):
    """Start the workers. The others wait until worker 0 has died, so that it surely has a batch."""
    doomed = run_thread(work, sync, 0, models[0])

    def after_the_death(index):
        doomed.result()
        work(sync, index, models[index])

    return [run_thread(after_the_death, index) for index in range(1, len(models))]


def assert_trained(model, num_epochs):
    assert model.uses.weight.ravel().tolist() == [num_epochs] * NUM_BATCHES
    assert model.total.item() == num_epochs * NUM_BATCHES


def sharing_parameters(model):
    own = Counter()
    for part, shared in zip(own.parameters(), model.parameters(), strict=True):
        part.data = shared.data
    return own


@pytest.mark.parametrize("quorum", ["all-1", "auto"])
def test_shared_model_resumes_and_counts_each_batch_once(make, run_thread, quorum):
    def train(saved=None):
        model = Counter()
        specs = gqt.module_specs(model, reduction_type="SUM")
        group = make.group(specs, expected_workers=4, max_per_worker=1)
        if saved:
            model.load_state_dict(saved[0])
            group.load_state_dict(saved[1])
        optimizer = gqt.optim.SGD(model.named_parameters(), lr=1.0)
        with gq.SyncReplicas(group, quorum, num_workers=4, update=optimizer) as sync:
            calls = start(run_thread, sync, [sharing_parameters(model) for _ in range(4)])
            for _ in sync.rounds(batches=2 * NUM_BATCHES, timeout=TIMEOUT):
                if saved is None and group.num_batches > 10:
                    saved = copy.deepcopy(model.state_dict()), group.state_dict()
        for call in calls:
            call.result()
        assert_trained(model, 2)
        return saved

    train(saved=train())


@pytest.mark.parametrize("quorum", ["all-1", "auto"])
def test_replicas_count_each_batch_once_in_each_epoch(target, run_thread, quorum):
    model = Counter()
    group, params = gqt.make_parameters(model, gq.optim.SGD(1.0), num_workers=4, reduction_type="SUM", target=target)
    with params, gq.SyncReplicas(group, quorum, num_workers=4, update=params) as sync:
        calls = start(run_thread, sync, [gqt.make_replica(model, params) for _ in range(4)])
        for num_epochs in 1, 2:
            sync.run(batches=num_epochs * NUM_BATCHES, timeout=TIMEOUT)
            gqt.load_parameters(model, params)
            assert_trained(model, num_epochs)
    for call in calls:
        call.result()
