"""Each variant runs a program as its name says, and a program's failure is reported."""

import platform
import subprocess
import sys

import pytest

from benchmarks.harness import tuning, variants
from benchmarks.harness.variants import OURS, TUNED, UNMODIFIED

pytestmark = pytest.mark.linux

PROGRAM = """
import os, sys
from benchmarks.harness.turns import serve

def turn():
    print("noise")
    tunings = [os.environ.get(name) for name in ("THP_MEM_ALLOC_ENABLE", "GLIBC_TUNABLES", "MALLOC_ARENA_MAX")]
    return [sys.argv[1:], tunings, "GRADQUORUM_RUN" in os.environ]

serve(lambda: turn)
"""


@pytest.mark.slow
def test_only_tuned_is_tuned_and_only_ours_runs_under_the_command(tmp_path, monkeypatch):
    for name in tuning.HUGE_PAGES, "GLIBC_TUNABLES", "MALLOC_ARENA_MAX":
        monkeypatch.setenv(name, "7")
    script = tmp_path / "program.py"
    script.write_text(PROGRAM)
    tunables = tuning.MALLOC["GLIBC_TUNABLES"]
    with variants.started([UNMODIFIED, TUNED, OURS], [str(script)]) as processes:
        assert processes[UNMODIFIED].turn() == [[], [None] * 3, False]
        assert processes[TUNED].turn() == [["--tuned"], ["1", tunables, None], False]
        flags, tunings, is_launched = processes[OURS].turn()
        assert is_launched and not flags and not {"7", tunables} & set(tunings)
        assert processes[UNMODIFIED].finish() == "noise\n"


TUNED_PROGRAM = """
import resource
from benchmarks.harness import tuning

tuning.tune_this_process()
import torch

def num_faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    torch.ones(25_000_000)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

torch.set_num_threads(2)
assert min(num_faults() for _ in range(20)) < 10
assert not (torch.full([1_000_000], 1e-30) * 1e-10).view(torch.int32).any()
"""


@pytest.mark.frameworks
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="the tuning is for glibc")
def test_tuned_process_reuses_large_blocks_and_flushes_on_all_threads():
    pytest.importorskip("torch")
    subprocess.run([sys.executable, "-c", TUNED_PROGRAM], env=variants.variables(UNMODIFIED), check=True, timeout=120)


def test_a_failing_program_raises_with_its_output():
    failing = variants.started([UNMODIFIED], ["-c", "raise SystemExit('no data')"])
    with pytest.raises(RuntimeError, match="status 1:\nno data"), failing:
        pass


def test_rotation_puts_each_variant_first_once():
    assert ["".join(variants.rotated("abc", count)) for count in range(4)] == ["abc", "bca", "cab", "abc"]
