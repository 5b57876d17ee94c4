"""`MicroBatchAccumulator(scaler=...)` in PyTorch's standard loop, compared with the same loop without it."""

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")
INF = float("inf")


def one_weight(steps=2, *, enabled=True, **options):
    weight = torch.nn.Parameter(torch.zeros(1))
    scaler = torch.amp.GradScaler("cpu", enabled=enabled)
    micro_batches = gqt.MicroBatchAccumulator([weight], steps, scaler=scaler, **options)
    return weight, torch.optim.SGD([weight], lr=1.0), scaler, micro_batches


@pytest.mark.parametrize("enabled", [True, False])
@pytest.mark.parametrize("unscale", [True, False])
@pytest.mark.parametrize("gradient", [0.5, 1.0, 4.0])
def test_max_norm_and_total_norm_use_unscaled_gradients(gradient, unscale, enabled):
    weight, optimizer, scaler, micro_batches = one_weight(max_norm=1, enabled=enabled)
    for _ in range(2):
        scaler.scale(weight.sum() * gradient).backward()
        if micro_batches.step():
            if unscale:
                scaler.unscale_(optimizer)
            scaler.step(optimizer)
            scaler.update()
    assert (weight.item(), micro_batches.total_norm) == (-min(gradient, 1), gradient)


def train(factors, ours):
    """Train a table and a bias with an optimizer each; only the first micro-batch of a step uses the table."""
    table = torch.nn.Embedding.from_pretrained(torch.ones(3, 1), freeze=False, sparse=True)
    bias = torch.nn.Parameter(torch.ones(1))
    optimizers = [torch.optim.SGD([each], lr=0.5) for each in (table.weight, bias)]
    scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    micro_batches = gqt.MicroBatchAccumulator([table.weight, bias], 2, reduction_type="SUM", scaler=scaler)
    history = []
    for i, (of_table, of_bias) in enumerate(factors):
        loss = (bias**2).sum() * of_bias + (0 if i % 2 else (table(torch.tensor([i % 3])) * of_table).sum())
        scaler.scale(loss).backward()
        is_last = i == len(factors) - 1
        if (micro_batches.step() or (is_last and micro_batches.flush())) if ours else (i % 2 or is_last):
            for optimizer in optimizers:
                scaler.step(optimizer)
                optimizer.zero_grad()
            scaler.update()
            history.append((table.weight.tolist(), bias.tolist(), scaler.get_scale()))
    return history


@pytest.mark.parametrize("overflow", [None, (2, (INF, 1)), (2, (1, INF)), (3, (1, 1e38)), (6, (INF, 1))], ids=str)
def test_standard_loop_steps_skips_and_scales_as_without_the_accumulator(overflow):
    factors = [(1, 0.25)] * 7
    if overflow:
        factors[overflow[0]] = overflow[1]
    assert train(factors, ours=True) == train(factors, ours=False)


def test_gradients_are_clipped_when_only_another_optimizer_overflows():
    one, two = (torch.nn.Parameter(torch.zeros(1)) for _ in range(2))
    scaler = torch.amp.GradScaler("cpu")
    micro_batches = gqt.MicroBatchAccumulator([one, two], 1, max_norm=1, scaler=scaler)
    scaler.scale((one * INF + two * 8).sum()).backward()
    assert micro_batches.step()
    for optimizer in [torch.optim.SGD([each], lr=1.0) for each in (one, two)]:
        scaler.step(optimizer)
    assert (one.item(), two.item()) == (0, -1)


def test_scale_can_change_between_micro_batches():
    weight, optimizer, scaler, micro_batches = one_weight(3)
    for gradient, scale in ((1, 4.0), (3, 64.0)):
        scaler.scale(weight.sum() * gradient).backward()
        assert not micro_batches.step()
        scaler.update(scale)
    assert micro_batches.flush()
    scaler.step(optimizer)
    assert weight.item() == -2


def test_unscaling_each_micro_batch_is_rejected():
    weight, optimizer, scaler, micro_batches = one_weight()
    scaler.scale(weight.sum()).backward()
    scaler.unscale_(optimizer)
    with pytest.raises(gq.InvalidArgumentError, match=r"only after step\(\) has returned True.*omit scaler="):
        micro_batches.step()
    assert (weight.grad.item(), micro_batches.num_accumulated()) == (1, 0)


@pytest.mark.parametrize("scaler", [1024.0, True, torch.amp.GradScaler], ids=str)
def test_invalid_scaler_is_rejected(scaler):
    with pytest.raises(gq.InvalidArgumentError, match="scaler: expected a torch"):
        gqt.MicroBatchAccumulator([torch.nn.Parameter(torch.zeros(1))], 1, scaler=scaler)


def test_flush_that_runs_out_of_memory_rescales_only_once(monkeypatch):
    def out_of_memory(*args, **kwargs):
        raise torch.OutOfMemoryError

    parameter, scaler = torch.nn.Parameter(torch.zeros(2)), torch.amp.GradScaler("cpu", init_scale=8.0)
    accumulator = gqt.MicroBatchAccumulator([parameter], 4, max_norm=100.0, scaler=scaler)
    scaler.scale(parameter.sum()).backward()
    accumulator.step()
    scaler.update(4.0)
    with monkeypatch.context() as patch, pytest.raises(torch.OutOfMemoryError):
        patch.setattr(torch.linalg, "vector_norm", out_of_memory)
        accumulator.flush()
    assert accumulator.flush() and parameter.grad.tolist() == [4, 4]
