"""The accumulator's kernels compile for real GPUs, to exact arithmetic and wide loads."""

import pytest
import torch

from gradquorum.core.gpu import merge_kernels
from gradquorum.core.gpu.merge import sum_rows
from tests.gpu.compiling import check_compiled, recorded_launches


@pytest.mark.compiles
def test_kernels_compile_to_exact_arithmetic(device):
    with recorded_launches() as launches:
        sum_rows(torch.tensor([1, 1], device=device), torch.ones(2, 64, device=device), 5)
    ptx = check_compiled(launches, merge_kernels)
    for name in "sum_repeats", "sum_segments":
        assert "ld.global.v4.b32" in ptx[name][0]
