"""Across real processes, our DDP class and PyTorch's DDP under `enable` both train the same model as plain DDP."""

import json
import re

import pytest

from tests.interpreters import TORCH, run_python

pytest.importorskip("torch")
checks = pytest.importorskip("tests.torch.ddp.checks")
scenarios = pytest.importorskip("tests.torch.ddp.scenarios")

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@pytest.mark.parametrize(
    ("num_ranks", "pattern"),
    [
        pytest.param(2, r"^(compiled|random_[0-3]$)", marks=pytest.mark.long),
        (3, "^(?!random|compiled)"),  # A sum over two ranks cannot show a wrong order.
        pytest.param(2, "random", marks=pytest.mark.soak),
        pytest.param(2, "^(?!random|compiled)", marks=pytest.mark.soak),
    ],
    ids=["two ranks", "three ranks", "random programs", "other programs on two ranks"],
)
def test_programs_match_plain_ddp_and_keep_replicas_identical(num_ranks, pattern, tmp_path, subtests):
    """This is a single test, because starting the ranks takes longer than most programs."""
    program = "-m", "tests.torch.ddp.ranks", num_ranks, pattern
    run_python(*program, preload=TORCH, cwd=tmp_path, variables={"GLOO_SOCKET_IFNAME": "lo"}, timeout=550)
    errors = [json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(num_ranks)]
    for name in filter(re.compile(pattern).search, [*scenarios.SCENARIOS, *checks.CHECKS]):
        with subtests.test(name):
            for rank in range(num_ranks):
                assert errors[rank][name] is None, f"rank {rank}: {errors[rank][name]}"
