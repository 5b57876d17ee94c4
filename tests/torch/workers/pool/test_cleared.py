"""A leftover `zero_grad()` raises. A loop that clears gradients on purpose keeps working."""

import math

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
nn = torch.nn

pytestmark = [
    pytest.mark.linux,
    pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled"),
]
TABLES = {
    "dense": lambda: nn.Embedding(9, 2),
    "sparse": lambda: nn.Embedding(9, 2, sparse=True),
    "keyed": lambda: gq.torch.KeyedEmbedding(2),
    "sparsified": lambda: nn.Embedding(9, 2),
}


def loss_of(model, factor):
    return model(torch.tensor([1, 2])).sum() * factor


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("table", TABLES)
@pytest.mark.parametrize(("num_batches", "num_steps"), [(3, 3), (100, 20)], ids=["short", "long"])
def test_zero_grad_before_each_optimizer_step_raises(table, set_to_none, num_batches, num_steps):
    model = nn.Sequential(TABLES[table](), nn.Linear(2, 1))
    if table == "sparsified":
        gq.torch.sparsify(model, min_numel=1)
    optimizers = [gq.torch.optim.Adagrad(one.parameters()) for one in model]
    with (
        gq.torch.WorkerPool(model, 0) as pool,
        pytest.raises(gq.InvalidArgumentError, match=rf"all {num_steps} steps, .* Delete the zero_grad\(\)"),
    ):
        for _ in pool.backward(loss_of, [1.0] * num_batches):
            for optimizer in optimizers:
                optimizer.zero_grad(set_to_none)
                optimizer.step()


def clear_afterwards(step, model, optimizer):
    optimizer.step()
    optimizer.zero_grad()
    optimizer.step()


def skip_nonfinite(step, model, optimizer):
    if not math.isfinite(step.loss):
        optimizer.zero_grad(set_to_none=False)
    optimizer.step()


def skip_after_the_start(step, model, optimizer):
    if step.number:
        optimizer.zero_grad()
    optimizer.step()


def clip(step, model, optimizer):
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()


def accumulate(step, model, optimizer):
    optimizer.sums = getattr(optimizer, "sums", 0) + model.weight.grad
    optimizer.zero_grad()
    if step.number % 4 == 3:
        model.weight.grad, optimizer.sums = optimizer.sums, 0
        optimizer.step()


@pytest.mark.parametrize(
    ("body", "factors", "change"),
    [
        (clear_afterwards, [1] * 30, -30),
        (skip_nonfinite, [math.nan] * 30 + [1], -1),
        (skip_after_the_start, [1] * 30, -1),
        (clip, [0] * 30, 0),
        (accumulate, [1] * 30, -28),
    ],
)
def test_loop_that_clears_gradients_on_purpose_trains_quietly(caplog, body, factors, change):
    model = nn.Embedding.from_pretrained(torch.zeros(3, 1), freeze=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    with gq.torch.WorkerPool(model, 0) as pool:
        for step in pool.backward(loss_of, factors):
            body(step, model, optimizer)
    assert (model.weight[1].item(), caplog.messages) == (change, [])


def test_grad_scaler_may_skip_the_first_steps(caplog):
    model = nn.Embedding.from_pretrained(torch.zeros(3, 1), freeze=False)
    optimizer, scaler = torch.optim.SGD(model.parameters(), lr=1), torch.amp.GradScaler("cpu", 2.0**25)
    with gq.torch.WorkerPool(model, 0) as pool:
        for _ in pool.backward(loss_of, [math.inf] * 25 + [1]):
            model.weight.grad = scaler.scale(model.weight.grad)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
    assert (model.weight[1].item(), caplog.messages) == (-1, [])


def test_closure_may_compute_the_step_after_zero_grad(caplog):
    model = nn.Embedding.from_pretrained(torch.zeros(3, 1), freeze=False)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    with gq.torch.WorkerPool(model, 0) as pool:
        steps = pool.backward(loss_of, [1] * 30)
        for _ in range(30):
            optimizer.zero_grad()
            optimizer.step(lambda: next(steps).loss)
    assert (model.weight[1].item(), caplog.messages) == (-30, [])


@pytest.mark.parametrize("is_skipped", [lambda number, part: part == 0, lambda number, part: number < 5])
def test_clearing_one_part_or_the_first_steps_only_warns(caplog, is_skipped):
    model = nn.Sequential(nn.Embedding(3, 2), nn.Linear(2, 1))
    optimizers = [torch.optim.SGD(one.parameters()) for one in model]
    with gq.torch.WorkerPool(model, 0) as pool:
        for step in pool.backward(loss_of, [1] * 30):
            for part, optimizer in enumerate(optimizers):
                if is_skipped(step.number, part):
                    optimizer.zero_grad()
                optimizer.step()
    assert caplog.text.count("Delete the zero_grad()") == 1
