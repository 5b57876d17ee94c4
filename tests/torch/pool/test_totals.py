"""A running total on the model raises, because a pool would miss batches. Other state that grows keeps working."""

import collections
import copy
import time
import types

import numpy as np
import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
nn = torch.nn
from tests.torch.pool.plain_loop import PlainLoop  # noqa: E402

pytestmark = [pytest.mark.usefixtures("by_value", "preloaded_torch"), pytest.mark.linux]
BATCHES = [torch.arange(start, start + 4) for start in range(0, 160, 4)]


def make_model(value):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(160, 4), nn.BatchNorm1d(4), nn.utils.spectral_norm(nn.Linear(4, 4))).double()
    model[2].weight = model[2].weight.detach()
    if isinstance(value, torch.Tensor):
        model.register_buffer("kept", value.clone())
    else:
        model.kept = copy.deepcopy(value)
    return model


def add_to_item(model, ids, loss):
    model.kept["loss"] += loss.detach()


def add_and_keep_the_last(model, ids, loss):
    model.kept += len(ids)
    model.last = ids * loss.detach()


TOTALS = {
    "count in a buffer": (torch.tensor(0), lambda model, ids, loss: model.kept.add_(len(ids))),
    "count in an attribute": (0, lambda model, ids, loss: setattr(model, "kept", model.kept + len(ids))),
    "uneven count": (7, lambda model, ids, loss: setattr(model, "kept", model.kept + int(ids[1]))),
    "float": (0.0, lambda model, ids, loss: setattr(model, "kept", model.kept + loss.item())),
    "measured time": (0.0, lambda model, ids, loss: setattr(model, "kept", model.kept + time.perf_counter() % 0.01)),
    "float32": (torch.tensor(1000.0), lambda model, ids, loss: model.kept.add_(loss.item())),
    "histogram": (torch.zeros(160), lambda model, ids, loss: model.kept.add_(ids.bincount(minlength=160))),
    "array": (np.zeros(7, np.int32), lambda model, ids, loss: np.add.at(model.kept, ids.numpy() % 7, 1)),
    "dict": ({"loss": 0}, add_to_item),
    "list of losses": ([], lambda model, ids, loss: model.kept.append(loss.item())),
    "list of tensors": ([], lambda model, ids, loss: model.kept.append(loss.detach())),
    "extended list": ([], lambda model, ids, loss: model.kept.extend((ids * loss).tolist())),
    "list of short vectors": ([], lambda model, ids, loss: model.kept.append(loss.detach().reshape(1))),
    "list in a dict": ({"loss": []}, lambda model, ids, loss: model.kept["loss"].append((1, loss.item()))),
    "beside an array": (0, add_and_keep_the_last),
}


@pytest.mark.parametrize(("kind", "num_workers"), [*((kind, 0) for kind in TOTALS), ("count in a buffer", 2)])
def test_running_total_raises_and_the_failed_step_changes_nothing(kind, num_workers):
    first, add = TOTALS[kind]

    def loss_of(model, ids):
        loss = model(ids).square().mean()
        add(model, ids, loss)
        return loss

    model = make_model(first)
    with gq.torch.WorkerPool(model, num_workers, batches_per_step=4) as pool:
        for _ in range(2):
            with pytest.raises(gq.InvalidArgumentError, match=r"adds to kept, a running total.*step\.outputs"):
                for _ in pool.backward(loss_of, BATCHES):
                    before = copy.deepcopy((model.kept, model.state_dict(), pool.step))
            torch.testing.assert_close((model.kept, model.state_dict(), pool.step), before, rtol=0, atol=0)


@pytest.mark.parametrize("is_reset", [False, True])
def test_count_in_a_record_raises_even_if_the_body_resets_it(is_reset):
    def loss_of(model, ids):
        model.kept.count += len(ids)
        return model(ids).square().mean()

    model = make_model(types.SimpleNamespace(count=0))
    with (
        gq.torch.WorkerPool(model, 0, batches_per_step=4) as pool,
        pytest.raises(gq.InvalidArgumentError, match="adds to kept, a running total"),
    ):
        for _ in pool.backward(loss_of, BATCHES):
            if is_reset:
                model.kept.count = 0


def test_running_total_is_right_with_one_batch_per_step():
    model = make_model(torch.tensor(0))
    with gq.torch.WorkerPool(model, 0, batches_per_step=1) as pool:
        list(pool.backward(lambda model, ids: model(ids).sum() + 0 * model.kept.add_(len(ids)), BATCHES))
    assert model.kept == 160


def enqueue(model, rows, wraps):
    """Write to a memory bank, as MoCo does."""
    start = int(model.position) % len(model.kept)
    model.kept[start : start + 4] = rows
    model.position = (start + 4) % len(model.kept) if wraps else model.position + 4


def keep_mean(model, ids, rows):
    model.position += 1
    model.kept += (rows.mean(0) - model.kept) / model.position


RIGHT = {
    "queue": (torch.zeros(400, 4), lambda model, ids, rows: enqueue(model, rows.abs(), True)),
    "short queue": (torch.zeros(12, 4), lambda model, ids, rows: enqueue(model, rows, True)),
    "queue with an unbounded position": (torch.zeros(32, 4), lambda model, ids, rows: enqueue(model, rows, False)),
    "ring whose size divides the position": (torch.zeros(8, 4), lambda model, ids, rows: enqueue(model, rows, False)),
    "bank by id": (torch.zeros(160, 4), lambda model, ids, rows: model.kept.index_copy_(0, ids, rows.abs().float())),
    "mask": (torch.zeros(160), lambda model, ids, rows: model.kept.index_fill_(0, ids, 1)),
    "moving average": (torch.tensor(0.0), lambda model, ids, rows: model.kept.mul_(0.9999).add_(0.0001)),
    "mean with its count": (torch.zeros(4), keep_mean),
    "maximum": (0, lambda model, ids, rows: setattr(model, "kept", max(model.kept, int(ids.max())))),
    "maximum that has stopped growing": (
        torch.tensor(0.0),
        lambda model, ids, rows: model.kept.clamp_(min=min(int(ids.max()), 19)),
    ),
    "step counter": (0, lambda model, ids, rows: setattr(model, "kept", model.kept + 1)),
    "assigned step": (0, lambda model, ids, rows: setattr(model, "kept", int(ids[0]) // 16 + 1)),
}


@pytest.mark.parametrize(("kind", "num_workers"), [*((kind, 0) for kind in RIGHT), ("queue", 2)])
def test_growing_state_that_is_no_total_trains_as_before(caplog, kind, num_workers):
    first, change = RIGHT[kind]

    def loss_of(model, ids):
        rows = model(ids)
        change(model, ids, rows.detach())
        return (rows * torch.rand(4) - torch.as_tensor(model.kept).double().mean()).square().mean()

    def train(model, loop):
        model.position = 0
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        for _ in loop.backward(loss_of, BATCHES):
            optimizer.step()
        return model.state_dict(), model.kept, model.position

    model, plain = make_model(first), make_model(first)
    with gq.torch.WorkerPool(model, num_workers, batches_per_step=4, seed=0) as pool:
        torch.testing.assert_close(train(model, pool), train(plain, PlainLoop(plain, 4)))
    assert not caplog.messages


def test_memory_bank_in_lists_gets_the_first_batch_of_each_step(caplog):
    def loss_of(model, ids):
        model.kept["rows"].append(model(ids).detach())
        model.kept["ids"].append(ids)
        return model(ids).sum()

    model = make_model({"rows": [], "ids": []})
    with gq.torch.WorkerPool(model, 0, batches_per_step=2) as pool:
        list(pool.backward(loss_of, BATCHES))
    assert (len(model.kept["rows"]), caplog.messages) == (20, [])
    torch.testing.assert_close(model.kept["ids"], BATCHES[::2])


def test_list_of_predictions_gets_the_first_batch_of_each_step_and_the_outputs_get_all():
    def loss_of(model, ids):
        logits = model(ids)
        model.kept.append(logits.detach())
        return logits.sum(), logits.detach()

    with gq.torch.WorkerPool(model := make_model([]), 0, batches_per_step=2) as pool:
        outputs = [logits for step in pool.backward(loss_of, BATCHES) for logits in step.outputs]
    assert len(outputs) == len(BATCHES)
    torch.testing.assert_close(model.kept, outputs[::2])


def test_count_of_examples_raises_even_if_the_loss_depends_on_it():
    def loss_of(model, ids):
        model.kept += len(ids)
        return model(ids).square().mean() * model.kept

    with (
        gq.torch.WorkerPool(make_model(0), 0, batches_per_step=2) as pool,
        pytest.raises(gq.InvalidArgumentError, match="adds to kept, a running total"),
    ):
        list(pool.backward(loss_of, BATCHES))


def test_error_for_a_list_advises_a_window_that_works():
    def loss_of(model, ids):
        model.kept.append(1.0)
        return model(ids).sum()

    with (
        gq.torch.WorkerPool(make_model([]), 0, batches_per_step=2) as pool,
        pytest.raises(gq.InvalidArgumentError, match=r"deque\(maxlen="),
    ):
        list(pool.backward(loss_of, BATCHES))
    with gq.torch.WorkerPool(model := make_model(collections.deque(maxlen=9)), 0, batches_per_step=2) as pool:
        list(pool.backward(loss_of, BATCHES))
    assert len(model.kept) == 9


def test_step_counter_that_only_later_affects_the_loss_counts_steps():
    def loss_of(model, ids):
        model.kept += 1
        return model(ids).sum() * (model.kept > 8)

    model = make_model(torch.tensor(0))
    with gq.torch.WorkerPool(model, 0, batches_per_step=4) as pool:
        list(pool.backward(loss_of, BATCHES))
    assert model.kept == 10


def test_metric_on_the_model_raises_if_it_would_miss_batches():
    def loss_of(model, ids):
        model.auc.update(ids / 160, ids % 2)
        return model.bias.sum()

    model = nn.Linear(1, 1)
    model.auc = pytest.importorskip("torchmetrics").AUROC("binary")
    with gq.torch.WorkerPool(model, 0, batches_per_step=1) as pool:
        list(pool.backward(loss_of, BATCHES[:4]))
    with (
        gq.torch.WorkerPool(model, 0, batches_per_step=2) as pool,
        pytest.raises(gq.InvalidArgumentError, match=r"adds to auc, .*step\.outputs"),
    ):
        list(pool.backward(loss_of, BATCHES[:4]))
    assert len(model.auc.preds) == 4


def test_list_of_ids_that_the_loss_reads_is_a_memory_bank():
    def loss_of(model, ids):
        model.kept.extend(ids.tolist())
        return model(torch.tensor(model.kept[-12:]))[0].square().mean()

    with gq.torch.WorkerPool(model := make_model([]), 0, batches_per_step=2) as pool:
        list(pool.backward(loss_of, BATCHES))
    assert model.kept == torch.cat(BATCHES[::2]).tolist()


def test_list_of_ids_that_the_loss_ignores_raises():
    def loss_of(model, ids):
        model.kept.extend(ids.tolist())
        return model(ids).square().mean()

    with (
        gq.torch.WorkerPool(make_model([]), 0, batches_per_step=2) as pool,
        pytest.raises(gq.InvalidArgumentError, match="adds to kept, a running total"),
    ):
        list(pool.backward(loss_of, BATCHES[:8]))
