"""An accumulator on a GPU gives the bits of one on the host, in seeded random programs."""

import numpy as np
import pytest
import torch

import gradquorum as gq
from gradquorum.core.accumulator import compaction
from gradquorum.torch.tensors import as_tensor
from tests.gpu.support import assert_same_bits, assert_same_gradient

REDUCTIONS = ["MEAN", "SUM", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"]
DTYPES = [
    (torch.float32, None),
    (torch.float64, None),
    (torch.float16, None),
    (torch.bfloat16, None),
    (torch.float32, "float64"),
    (torch.float16, "float64"),
    (torch.bfloat16, "float64"),
]


def draw_values(shape, dtype, rng):
    """Return ordinary numbers, mixed with signed zeros, subnormals and numbers near the largest."""
    limits = torch.finfo(dtype)
    scales = rng.choice([1, 0, limits.smallest_normal, limits.max / 4], shape, p=[0.7, 0.1, 0.17, 0.03])
    return torch.from_numpy(np.asarray(rng.uniform(-2, 2, shape) * scales)).to(dtype)


def draw_gradient(dtype, rng):
    n = rng.choice([0, 1, 9, 40])
    gradient = {
        "table": (torch.from_numpy(rng.integers(12, size=n)), draw_values((n, 2, 3), dtype, rng)),
        "layer": draw_values((5, 3), dtype, rng),
    }
    return {name: one for name, one in gradient.items() if rng.random() < 0.85}


def moved(gradient, device):
    return {
        name: tuple(part.to(device) for part in one) if isinstance(one, tuple) else one.to(device)
        for name, one in gradient.items()
    }


def members_of(dtype, reduction):
    return {"table": gq.SparseSpec(dtype, (12, 2, 3), reduction), "layer": gq.DenseSpec(dtype, (5, 3), reduction)}


@pytest.mark.parametrize("reduction", REDUCTIONS)
@pytest.mark.parametrize(("dtype", "accumulate"), DTYPES, ids=lambda one: str(one).removeprefix("torch."))
def test_rounds_with_compaction_and_checkpoints(device, monkeypatch, dtype, accumulate, reduction):
    monkeypatch.setattr(compaction, "_MIN_BYTES", 0)
    rng = np.random.default_rng([REDUCTIONS.index(reduction), DTYPES.index((dtype, accumulate))])

    def new_group(device):
        return gq.AccumulatorGroup(members_of(dtype, reduction), accumulate_dtype=accumulate, device=device)

    ours, host = new_group(device), new_group(None)
    for count in 1, 7:
        for number in range(count):
            gradient = draw_gradient(dtype, rng)
            weight = float(rng.choice([0, 1, 0.3, 0.3, 7.1, 7.1])) if reduction == "MEAN_BY_WEIGHT" else 1.0
            assert ours.apply(moved(gradient, device), None, weight=weight, copy=bool(rng.integers(2)))
            assert host.apply(gradient, None, weight=weight)
            if number == 4:  # Each goes on from the other's checkpoint.
                states, ours, host = (host.state_dict(), ours.state_dict()), new_group(device), new_group(None)
                ours.load_state_dict(states[0])
                host.load_state_dict(states[1])
        got, expected = ours.take(count), host.take(count)
        assert (got.untouched, got.weight, got.step) == (expected.untouched, expected.weight, expected.step)
        assert_same_gradient(got["table"], expected["table"], device)
        assert_same_gradient(got["layer"], expected["layer"], device)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16, torch.float32])
def test_a_dense_gradient_of_another_dtype_is_rounded_once(device, dtype):
    half_ulp = torch.finfo(dtype).eps / 2
    numbers = [
        1 + half_ulp + 2**-40,
        1 + half_ulp,
        1 + 3 * half_ulp - 2**-40,
        1e300,
        -1e-300,
        np.nan,
        2.0**-133,
        3.4e38,
    ]
    value = torch.tensor(numbers, dtype=torch.float64)
    ours, host = gq.ConditionalAccumulator(dtype, device=device), gq.ConditionalAccumulator(dtype)
    ours.apply_grad(value.to(device))
    host.apply_grad(value)
    assert_same_bits(ours.take_grad(1), as_tensor(host.take_grad(1)))


def test_an_id_in_many_gradients_is_summed_in_order(device):
    """Only the repeats within one gradient are limited to 32."""
    rows = torch.randn(40, 3, 3, generator=torch.Generator().manual_seed(0))
    ours = gq.SparseConditionalAccumulator("float32", (40, 3), device=device)
    host = gq.SparseConditionalAccumulator("float32", (40, 3))
    for gradient in rows:
        ours.apply_grad(torch.tensor([5, 1, 5], device=device), gradient.to(device))
        host.apply_grad([5, 1, 5], gradient)
    assert_same_gradient(ours.take_grad(40), host.take_grad(40), device)


@pytest.mark.parametrize("reduction", ["MEAN", "MEAN_BY_WEIGHT"])
def test_frequent_ids_have_the_same_bits_with_compaction_and_after_a_checkpoint(device, monkeypatch, reduction):
    monkeypatch.setattr(compaction, "_MIN_BYTES", 0)
    generator = torch.Generator().manual_seed(0)
    sizes = [700, 45, 300]
    gradients = [(torch.randint(3, (n,), generator=generator), torch.randn(n, 3, generator=generator)) for n in sizes]
    results = []
    for compact, restarts in (False, False), (True, False), (False, True):
        options = {"reduction_type": reduction, "compact": compact, "device": device}
        accumulator = gq.SparseConditionalAccumulator("float32", (40, 3), **options)
        for ids, rows in gradients:
            accumulator.apply_grad(ids.to(device), rows.to(device), weight=1 if reduction == "MEAN" else 0.3)
        if restarts:
            state, accumulator = (
                accumulator.state_dict(),
                gq.SparseConditionalAccumulator("float32", (40, 3), **options),
            )
            accumulator.load_state_dict(state)
        results.append(accumulator.take_grad(3).values)
    assert_same_bits(results[1], results[0])
    assert_same_bits(results[2], results[0])


def test_order_by_worker_ignores_the_order_of_arrival(device):
    rows = torch.randn(4, 5, 3, generator=torch.Generator().manual_seed(0))
    ours = gq.SparseConditionalAccumulator("float32", (40, 3), order="worker", device=device)
    host = gq.SparseConditionalAccumulator("float32", (40, 3))
    for position, worker in enumerate([2, 0, 3, 1]):
        ours.apply_grad(torch.arange(5, device=device), rows[worker].to(device), worker=worker)
        host.apply_grad(range(5), rows[position])
    assert_same_gradient(ours.take_grad(4), host.take_grad(4), device)


@pytest.mark.cuda
@pytest.mark.parametrize(("n", "width"), [(300_000, 64), (20_000, 1000), (1_500_000, 1)])
def test_large_rounds_have_the_bits_of_the_cpu(device, n, width):
    generator = torch.Generator().manual_seed(0)
    ours = gq.SparseConditionalAccumulator("float32", (n, width), device=device)
    host = gq.SparseConditionalAccumulator("float32", (n, width))
    for _ in range(4):
        ids, rows = torch.randint(n, (n,), generator=generator), torch.randn(n, width, generator=generator)
        ours.apply_grad(ids.to(device), rows.to(device))
        host.apply_grad(ids, rows)
    assert_same_gradient(ours.take_grad(4), host.take_grad(4), device)
