"""The accumulator's kernels compile for real GPUs, to exact arithmetic and wide loads."""

import pytest
import torch

import gradquorum as gq
from gradquorum.core.gpu import block_kernels, merge_kernels
from gradquorum.core.gpu.merge import sum_rows
from tests.gpu.compiling import check_compiled, recorded_launches

SETTINGS = [
    (torch.float32, None, "MEAN", 64),
    (torch.bfloat16, "float64", "MEAN_BY_WEIGHT", 3),
    (torch.float16, None, "MEAN_BY_WEIGHT", 1000),
]


def run_round(device, dtype, accumulate, reduction, width, n=3):
    members = {"table": gq.SparseSpec(dtype, (2**20, width), reduction), "layer": gq.DenseSpec(dtype, None, reduction)}
    group = gq.AccumulatorGroup(members, accumulate_dtype=accumulate, on_nonfinite="skip", device=device)
    ids, rows = torch.arange(n, device=device) // 2, torch.ones(n, width, dtype=dtype, device=device)
    for step in range(2):
        gradient = {"table": (ids, rows), "layer": rows.double() if step and width == 3 else rows}
        group.apply(gradient, weight=n if reduction == "MEAN_BY_WEIGHT" else 1)
    group.take(2)


@pytest.mark.compiles
def test_kernels_compile_to_exact_arithmetic_and_wide_loads(device):
    with recorded_launches() as launches:
        for settings in SETTINGS:
            run_round(device, *settings)
    ptx = check_compiled(launches, block_kernels, merge_kernels)
    for name in "copy_gradient", "add_dense", "sum_repeats", "sum_segments":
        assert "ld.global.v4.b32" in ptx[name][0], name


@pytest.mark.compiles
def test_rows_of_width_0_compile_to_kernels_that_return(device):
    with recorded_launches() as launches:
        sum_rows(torch.tensor([3, 1, 3], device=device), torch.ones(3, 0, device=device))
    for name, [ptx] in check_compiled(launches).items():
        assert "ret;" in ptx and "trap;" not in ptx, name


def test_other_lengths_and_weights_compile_nothing(device):
    with recorded_launches() as launches:
        run_round(device, *SETTINGS[0])
        num_variants = len(launches)
        for n in 2, 16, 300:
            run_round(device, *SETTINGS[0], n)
    assert len(launches) == num_variants
