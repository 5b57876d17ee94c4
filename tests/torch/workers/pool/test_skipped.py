"""A pool rejects leftover gradient accumulation, which would leave batches untrained."""

import math

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
nn = torch.nn

pytestmark = pytest.mark.linux
BATCHES = list(torch.arange(96).view(24, 4))


def run_loop(body, factors):
    model = nn.Embedding.from_pretrained(torch.zeros(1, 1), freeze=False)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    with gq.torch.WorkerPool(model, 0) as pool:
        for step in pool.backward(lambda model, factor: model.weight.sum() * factor, factors):
            body(step, model.weight, optimizer)
    return model.weight.item()


@pytest.mark.parametrize(("remainder", "num_batches"), [(3, 40), (0, 40), (3, 8)])
def test_leftover_gradient_accumulation_raises(remainder, num_batches):
    def body(step, weight, optimizer):
        if step.number % 4 == remainder:
            nn.utils.clip_grad_norm_([weight], 0.5)
            optimizer.step()
            optimizer.zero_grad()

    with pytest.raises(gq.InvalidArgumentError, match=r"raise batches_per_step.*gradients yourself.*zero_grad"):
        run_loop(body, [1] * num_batches)


def test_leftover_accumulation_of_clipped_sparse_gradients_raises():
    model = nn.Embedding(96, 2, sparse=True)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    with gq.torch.WorkerPool(model, 0) as pool, pytest.raises(gq.InvalidArgumentError, match="batches_per_step"):
        for step in pool.backward(lambda model, ids: model(ids).sum(), BATCHES):
            if step.number % 2:
                gq.torch.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()


def test_accumulation_that_starts_in_the_second_epoch_raises():
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    with gq.torch.WorkerPool(model, 0) as pool:
        for _ in pool.backward(lambda model, _: model.bias.sum(), range(40)):
            optimizer.step()
        with pytest.raises(gq.InvalidArgumentError, match="raise batches_per_step"):
            for step in pool.backward(lambda model, _: model.bias.sum(), range(40)):
                if step.number % 4 == 3:
                    optimizer.step()


def skip_nonfinite(step, weight, optimizer):
    if math.isfinite(step.loss):
        optimizer.step()


def skip_spikes(step, weight, optimizer):
    if weight.grad < 5:
        optimizer.step()


def skip_and_clear(step, weight, optimizer):
    optimizer.step() if step.number % 2 else optimizer.zero_grad()


def sum_by_hand(step, weight, optimizer):
    optimizer.sums = getattr(optimizer, "sums", 0) + weight.grad
    if step.number % 2:
        weight.grad, optimizer.sums = optimizer.sums, 0
        optimizer.step()


def sum_in_place(step, weight, optimizer):
    optimizer.sums = getattr(optimizer, "sums", 0) + weight.grad
    if step.number % 2:
        weight.grad.copy_(optimizer.sums)
        optimizer.sums = 0
        optimizer.step()
    optimizer.zero_grad()


@pytest.mark.parametrize(
    ("body", "factors", "change"),
    [
        (skip_nonfinite, [math.nan, 1] * 10, -10),
        (skip_spikes, [9, 9, 1, 1] + [9, 1] * 10, -12),
        (skip_and_clear, [1] * 20, -10),
        (sum_by_hand, [1] * 20, -20),
        (sum_in_place, [1] * 20, -20),
    ],
)
def test_loop_that_skips_steps_on_purpose_trains(body, factors, change):
    assert run_loop(body, factors) == change
