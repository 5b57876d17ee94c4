"""A sparsified model in a pool matches PyTorch, defers updates, and is deterministic for any number of workers."""

import copy
import os
import signal

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
is_deferring = pytest.importorskip("tests.torch.weights.programs").is_deferring
PlainLoop = pytest.importorskip("tests.torch.workers.pool.plain_loop").PlainLoop
nn, gqt = torch.nn, gq.torch

pytestmark = [
    pytest.mark.linux,
    pytest.mark.usefixtures("by_value", "preloaded_torch"),
]

USES = {9: "penalty", 14: "read", 19: "output"}
BATCHES = [(torch.randint(60, (6,), generator=torch.Generator().manual_seed(i)), USES.get(i)) for i in range(26)]
WAITS = [step not in (0, 4, 7) for step in range(13)]


def make(is_ours=True):
    torch.manual_seed(0)
    tables = nn.Embedding(9000, 4), nn.EmbeddingBag(9000, 4, sparse=is_ours), nn.Embedding(60, 4)
    model = nn.ModuleList([*tables, nn.Linear(4, 1)]).double()
    if is_ours:
        return gqt.sparsify(model, min_numel=9000 * 4), gqt.optim.AdamW(model.parameters(), 0.1)
    return model, torch.optim.AdamW(model.parameters(), 0.1)


def loss_of(model, batch):
    (ids, use), (table, bag, small, head) = batch, model
    data = table.weight.data
    loss = head(table(ids.to(data.device)).sin() + bag(ids[:, None]) + small(ids)).square().mean()
    if use == "penalty":
        loss = loss + table.weight[:99].square().mean()
    elif use == "read":
        loss = loss * data[:60].std()
    elif use == "write":
        data.mul_(2)
    elif use == "write rows":
        data[ids] = 1
    elif use == "max_norm":
        nn.functional.embedding(ids, table.weight, max_norm=0.1)
    return loss, (os.getpid(), data if use == "output" else None)


def train(pool, model, optimizer, *, kills=False):
    waited = []
    for number, step in enumerate(pool.backward(loss_of, BATCHES)):
        process, table = step.outputs[1]
        if table is not None:
            assert torch.equal(table[:60], model[0](torch.arange(60)))
        gqt.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        waited.append(type(model[0].weight) is not nn.Parameter and is_deferring(model[0].weight))
        if kills and number == 2:
            os.kill(process, signal.SIGKILL)
    return waited


def test_result_matches_pytorch_and_is_bitwise_identical_across_workers_and_resumes():
    plain = make(False)
    for _ in range(2):
        train(PlainLoop(plain[0], 2), *plain)

    model, optimizer = make()
    with gqt.WorkerPool(model, 2, batches_per_step=2) as pool:
        assert train(pool, model, optimizer, kills=True) == WAITS
        assert not model[0].weight.grad.is_sparse and model[1].weight.grad.is_sparse and is_deferring(model[1].weight)
        saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
        assert train(pool, model, optimizer) == WAITS
    torch.testing.assert_close(model.state_dict(), plain[0].state_dict())
    torch.testing.assert_close(optimizer.state_dict()["state"], plain[1].state_dict()["state"])

    resumed = make()
    for one, state in zip(resumed, saved, strict=True):
        one.load_state_dict(state)
    with gqt.WorkerPool(resumed[0], 1, batches_per_step=2) as pool:
        assert train(pool, *resumed) == WAITS
    torch.testing.assert_close(resumed[0].state_dict(), model.state_dict(), rtol=0, atol=0)


def test_updates_stay_deferred_around_a_pool_and_writes_reach_the_table():
    def alone(model, optimizer):
        for batch in BATCHES[:3]:
            optimizer.zero_grad()
            loss_of(model, batch)[0].backward()
            optimizer.step()

    (model, optimizer), plain = make(), make(False)
    writes = [(torch.arange(6), use) for use in ("write", "write rows", "max_norm")]
    alone(*plain), train(PlainLoop(plain[0], 2), *plain)
    list(PlainLoop(plain[0], 1).backward(loss_of, writes)), alone(*plain)
    alone(model, optimizer)
    with gqt.WorkerPool(model, 1, batches_per_step=2) as pool:
        assert train(pool, model, optimizer) == WAITS
        for batch in writes:
            list(pool.backward(loss_of, [batch]))
        assert (pool.stats().num_steps_in_chief, pool.stats().reason) == (3, "loss_of writes to 0.weight")
    alone(model, optimizer)
    assert is_deferring(model[0].weight)
    torch.testing.assert_close(model.state_dict(), plain[0].state_dict())


@pytest.mark.parametrize("then", ["nothing", "replaced", "shared"])
def test_updates_are_deferred_after_a_pool_whose_state_dict_is_kept(then):
    def train_both():
        train(PlainLoop(plain[0], 2), *plain)
        return train(PlainLoop(model, 2), model, optimizer)

    (model, optimizer), plain = make(), make(False)
    train(PlainLoop(plain[0], 2), *plain)
    with gqt.WorkerPool(model, 0, batches_per_step=2) as pool:
        train(pool, model, optimizer)
        state = model.state_dict()
    assert any(train_both())
    torch.testing.assert_close(state, plain[0].state_dict())
    view = state["0.weight"][1:]
    assert not any(train_both())
    torch.testing.assert_close(state, plain[0].state_dict())
    del state, view
    if then == "replaced":
        model[0].weight.data = model[0].weight.data.clone()
    elif then == "shared":
        model[0].weight.share_memory_()
    assert any(train_both()) == (then != "shared")
    torch.testing.assert_close(model.state_dict(), plain[0].state_dict())
