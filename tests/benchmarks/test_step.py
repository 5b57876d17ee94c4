"""The benchmark of training steps computes its speedups correctly, and its systems train the same model."""

import numpy as np
import pytest

from benchmarks.step import benchmark as bench_step
from benchmarks.step import names


def test_speedup_compares_gradients_per_second_within_each_turn():
    blocks = {
        names.OURS: [{"step": step, "gradients": 2} for step in (1.0, 2.0, 4.0)],
        names.DDP: [{"step": step, "gradients": 3} for step in (3.0, 12.0, 36.0)],
    }
    (figure,) = bench_step.figures_of("towers", blocks, bench_step.RATIOS)
    assert figure.case == "pool vs. DistributedDataParallel with `torch.optim`"
    assert figure.cell() == "4.00 (3.00-5.00)"


@pytest.mark.frameworks
@pytest.mark.soak_only
def test_all_synchronous_systems_train_identically_in_every_block():
    blocks = bench_step.compare("towers", "adagrad", "--rows=3000", "--steps=2", "--blocks=2")
    assert blocks.keys() >= {name for pair in bench_step.RATIOS.values() for name in pair} - {names.FBGEMM}
    expected = blocks[names.ALONE][0]["losses"]
    assert expected[-1] < expected[0] - 0.01
    for name in blocks.keys() - {names.HOGWILD}:
        for block in blocks[name]:
            np.testing.assert_allclose(block["losses"], expected, atol=1e-3, err_msg=name)
