"""Across real processes, our DDP class and PyTorch's DDP under `enable` both train the same model as plain DDP."""

import json
import re

import pytest

pytest.importorskip("torch")
checks = pytest.importorskip("tests.torch.ddp.checks")
scenarios = pytest.importorskip("tests.torch.ddp.scenarios")
run_python = pytest.importorskip("tests.torch.automatic.test_rule").run_python

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@pytest.mark.parametrize(
    ("num_ranks", "pattern"),
    [
        (2, r"^(?!random_\d\d|random_[4-9])"),
        pytest.param(3, "^(?!random|compiled)", marks=pytest.mark.soak),
        pytest.param(2, "random", marks=pytest.mark.soak),
    ],
    ids=["two ranks", "three ranks", "random programs"],
)
def test_programs_match_plain_ddp_and_keep_replicas_identical(num_ranks, pattern, tmp_path, subtests):
    """This is a single test, because starting the ranks takes longer than most programs."""
    run_python("-m", "tests.torch.ddp.ranks", str(num_ranks), pattern, folder=tmp_path)
    errors = [json.loads((tmp_path / f"{rank}.json").read_text()) for rank in range(num_ranks)]
    for name in filter(re.compile(pattern).search, [*scenarios.SCENARIOS, *checks.CHECKS]):
        with subtests.test(name):
            for rank in range(num_ranks):
                assert errors[rank][name] is None, f"rank {rank}: {errors[rank][name]}"
