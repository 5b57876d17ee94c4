"""No input from Python makes the library crash, hang or silently return a wrong result."""

import json
import subprocess
import sys

import pytest

from tests.fuzz.running import ROOT, environment, run_boundary

pytest.importorskip("gradquorum._native", exc_type=ImportError)

QUICK_CALLS = 9_000
SLOW_SEEDS = (1, 2, 3, 4)
SLOW_CALLS = 30_000


@pytest.mark.slow
def test_fuzzed_calls_give_correct_results_or_expected_errors(tmp_path):
    report = run_boundary(0, QUICK_CALLS, tmp_path, seconds=110)
    assert report["calls"] >= QUICK_CALLS
    # Otherwise nearly all calls were rejected, and little code was exercised.
    assert report["results"] > QUICK_CALLS // 4


@pytest.mark.soak_only
@pytest.mark.parametrize("seed", SLOW_SEEDS)
def test_long_fuzz_run_finds_no_failure(seed, tmp_path):
    assert SLOW_CALLS * len(SLOW_SEEDS) >= 100_000
    report = run_boundary(seed, SLOW_CALLS, tmp_path, seconds=500)
    assert report["calls"] >= SLOW_CALLS
    assert report["results"] > SLOW_CALLS // 3


def test_fuzzer_crash_is_reported_with_a_command_to_reproduce_it(tmp_path, monkeypatch):
    # This tests the harness: a crashed process must not count as a clean run.
    monkeypatch.setattr(sys, "executable", "false")
    with pytest.raises(AssertionError, match=r"exit status 1: python -m tests.fuzz.boundary --seed 3 --only \?"):
        run_boundary(3, 10, tmp_path, seconds=10)


@pytest.mark.slow
def test_fuzzer_only_option_runs_a_single_case():
    done = subprocess.run(
        [sys.executable, "-m", "tests.fuzz.boundary", "--seed", "0", "--only", "5"],
        cwd=ROOT, env=environment(), timeout=110, stdout=subprocess.PIPE, text=True, check=True,
    )  # fmt: skip
    assert 0 < json.loads(done.stdout)["calls"] < 500
