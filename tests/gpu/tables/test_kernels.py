"""The GPU's kernels for tables give the results of the CPU's, and compile for real GPUs."""

import pytest
import torch

from gradquorum.core.engine.dense_adam import AdamStep
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.gpu import table_kernels
from gradquorum.torch.kernels.cpu import CPU_KERNELS
from gradquorum.torch.kernels.gpu import GPU_KERNELS
from gradquorum.torch.kernels.interface import AdamTensors
from tests.gpu.compiling import check_compiled, recorded_launches
from tests.gpu.support import assert_same_bits
from tests.interpreters import run_python

ROWS = 40
FORMS = [(torch.float32, 1), (torch.float32, 24), (torch.float32, 64), (torch.float32, 600), (torch.float64, 7)]
NUM_STATES = {"sgd": 0, "adagrad": 1, "rowwise_adagrad": 1, "adam": 2}


def drawn(dtype, width, device, seed=0):
    """Return a weight, two moments, some ascending ids and their gradient."""
    generator = torch.Generator().manual_seed(seed)
    weight, mean, square, gradient = torch.randn(4, ROWS, width, dtype=dtype, generator=generator)
    ids = torch.randperm(ROWS, generator=generator)[:9].sort().values
    return [one.to(device, copy=True) for one in (weight, mean, square.abs(), ids, gradient[:9])]


def deferred_steps(kernels, dtype, width, device):
    tensors = AdamTensors(*drawn(dtype, width, device)[:3])
    table, seen = kernels.defer(tensors), []
    for seed in range(5):
        step = AdamStep(0.1 / (seed + 1), 1e-8, 0.9 if seed < 4 else 0.4, 0.999, keep=0.99)
        assert kernels.step_deferred([(table, step, *drawn(dtype, width, device, seed)[3:])]) == [True]
        if seed == 2:
            table.flush_rows(torch.tensor([7, 3, 7, 39, 7], device=device))
    seen.append(table.current_rows(torch.arange(ROWS, device=device).view(5, -1)))
    seen.append(torch.stack(tensors))
    table.flush()
    assert_same_bits(seen[0].flatten(0, 1), tensors.weight)
    return [*seen, torch.stack(tensors)]


def full_steps(kernels, dtype, width, device):
    *tensors, ids, gradient = drawn(dtype, width, device)
    step = AdamStep(0.1, 1e-8, 0.9, 0.999, penalty=0.01)
    kernels.step_adam(step, AdamTensors(*tensors), ids, gradient)
    kernels.step_adam(step._replace(keep=0.9, penalty=0), AdamTensors(*tensors), None, tensors[0].sin().round())
    return torch.stack(tensors)


def row_updates(kernels, rule, dtype, width, device):
    weight, mean, square, ids, gradient = drawn(dtype, width, device)
    state = [mean, square][2 - NUM_STATES[rule] :]
    if rule == "rowwise_adagrad":
        state = [square[:, 0].contiguous()]
    update = RowUpdate(rule, 0.1, 1e-8, 0.99, 0.1, 0.001)
    kernels.update_rows(update, weight, state, ids, gradient)
    kernels.update_rows(update, weight, state, None, drawn(dtype, width, device, 1)[0])
    return [weight, *state]


@pytest.mark.parametrize(("dtype", "width"), FORMS, ids=str)
def test_deferred_adam_has_the_cpus_bits(device, dtype, width):
    got, expected = deferred_steps(GPU_KERNELS, dtype, width, device), deferred_steps(CPU_KERNELS, dtype, width, "cpu")
    for pair in zip(got, expected, strict=True):
        assert_same_bits(*pair)


@pytest.mark.parametrize(("dtype", "width"), FORMS, ids=str)
def test_full_adam_step_has_the_cpus_bits(device, dtype, width):
    assert_same_bits(full_steps(GPU_KERNELS, dtype, width, device), full_steps(CPU_KERNELS, dtype, width, "cpu"))


@pytest.mark.parametrize(("dtype", "width"), FORMS, ids=str)
@pytest.mark.parametrize("rule", NUM_STATES)
def test_row_update_has_the_cpus_result(device, rule, dtype, width):
    got = [one.cpu() for one in row_updates(GPU_KERNELS, rule, dtype, width, device)]
    expected = row_updates(CPU_KERNELS, rule, dtype, width, "cpu")
    tolerance = 8 * torch.finfo(dtype).eps if rule == "rowwise_adagrad" else 0  # Its sum has another order.
    torch.testing.assert_close(got, expected, rtol=tolerance, atol=tolerance)


BAD_IDS = """
import sys, torch
from gradquorum.core.engine.dense_adam import AdamStep
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.torch.kernels.gpu import GPU_KERNELS as kernels
from gradquorum.torch.kernels.interface import AdamTensors

tensors = AdamTensors(*torch.ones(3, 8, 4, device="cuda"))
ids, rows = torch.tensor([int(sys.argv[2])], device="cuda"), torch.ones(1, 4, device="cuda")
try:
    eval(sys.argv[1])
    torch.cuda.synchronize()
except RuntimeError as error:
    print("device-side assert" in str(error))
"""


@pytest.mark.cuda
@pytest.mark.parametrize(
    ("call", "bad_id"),
    [
        ("kernels.defer(tensors).current_rows(ids)", 8),
        ("kernels.coalesce(torch.sparse_coo_tensor(ids[None], rows, (8, 4), check_invariants=False))", -1),
    ],
)
def test_bad_id_fails_an_assertion_on_the_device(call, bad_id):
    assert run_python("-c", BAD_IDS, call, str(bad_id)).stdout.strip() == "True"


@pytest.mark.interpreted
def test_bad_id_writes_nowhere(device):
    memory = torch.ones(3, 3, 8, 4)  # Each tensor lies between two others.
    tensors = AdamTensors(*memory[:, 1])
    ids, rows = torch.tensor([-1, 8]), torch.ones(2, 4)
    table = GPU_KERNELS.defer(tensors)
    GPU_KERNELS.update_rows(RowUpdate("adam", 1.0), tensors.weight, tensors[1:], ids, rows)
    GPU_KERNELS.step_deferred([(table, AdamStep(1.0, 1e-8, 0.9, 0.999), ids, rows)])
    table.flush_rows(ids)
    assert memory.eq(1).all()


@pytest.mark.cuda
def test_rows_past_two_billion_elements_are_addressed(device):
    if torch.cuda.mem_get_info()[0] < 30 << 30:
        pytest.skip("needs 30 GiB on the GPU")
    tensors = AdamTensors(*(torch.zeros(2**24 + 8, 128, device=device) for _ in range(3)))
    ids, table = torch.tensor([2**24 + 7], device=device), GPU_KERNELS.defer(tensors)
    for some in ids, ids[:0]:
        step = AdamStep(1.0, 1e-8, 0.5, 0.75)
        assert GPU_KERNELS.step_deferred([(table, step, some, torch.ones(len(some), 128, device=device))]) == [True]
    rows = table.current_rows(ids)
    table.flush()
    assert torch.equal(tensors.weight[ids], rows) and tensors.weight.count_nonzero() == 128
    torch.testing.assert_close(rows, torch.full_like(rows, -1 - 0.5 / 0.75**0.5))


@pytest.mark.compiles
def test_kernels_compile_to_exact_arithmetic_and_assert_on_ids(device):
    with recorded_launches() as launches:
        for dtype, width in (torch.float32, 64), (torch.float64, 7):
            deferred_steps(GPU_KERNELS, dtype, width, device)
        full_steps(GPU_KERNELS, torch.float32, 64, device)
        for rule in NUM_STATES:
            row_updates(GPU_KERNELS, rule, torch.float32, 64, device)
        GPU_KERNELS.coalesce(torch.ones(2, 2, device=device).to_sparse(1))
    ptx = check_compiled(launches, table_kernels)
    for name in "current_rows", "adam_rows", "update_rows":
        assert "ld.global.v4.b32" in ptx[name][0] and "__assertfail" in ptx[name][0]
