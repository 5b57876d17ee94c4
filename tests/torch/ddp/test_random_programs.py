"""Where plain DDP finishes a random program, we give its weights. Where it raises, we raise or the ranks agree."""

import json

import pytest

from tests.interpreters import TORCH, run_python

compare_random = pytest.importorskip("tests.torch.ddp.compare_random")

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.timeout(900)]

SOAK_SEEDS = [pytest.param(range(first, first + 50), marks=pytest.mark.soak) for first in range(0, 500, 50)]


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(30), *SOAK_SEEDS], ids=str)
def test_random_programs_behave_as_under_plain_ddp(seeds):
    done = run_python("-m", compare_random.__name__, *seeds, preload=TORCH, timeout=850)
    totals = json.loads(done.stdout)
    assert totals["plain finished"] >= 0.7 * len(seeds), totals
    for way in compare_random.WAYS:
        assert totals[f"{way} exchanged"] == totals["plain finished"] - totals["must fall back"], totals
        assert totals[f"{way} sent rows"] >= 0.9 * totals["may send rows"] > 0, totals


@pytest.mark.parametrize("seeds", [range(10), *SOAK_SEEDS], ids=str)
def test_random_programs_with_sharded_tables_behave_as_under_plain_ddp(seeds):
    done = run_python("-m", compare_random.__name__, "--sharded", *seeds, preload=TORCH, timeout=850)
    totals = json.loads(done.stdout)
    assert totals["sharded exchanged"] == totals["plain finished"] >= 0.7 * len(seeds), totals
