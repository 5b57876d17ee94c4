"""Each variant runs a program as its name says, and a program's failure is reported."""

import pytest

from benchmarks.harness import huge_pages, variants
from benchmarks.harness.variants import OURS, TUNED, TUNED_SMALL_PAGES, UNMODIFIED

pytestmark = pytest.mark.linux

PROGRAM = """
import os, sys
from benchmarks.harness.turns import serve

def turn():
    print("noise")
    return [sys.argv[1:], os.environ.get("THP_MEM_ALLOC_ENABLE"), "GRADQUORUM_RUN" in os.environ]

serve(lambda: turn)
"""


@pytest.mark.slow
def test_only_tuned_variants_are_fused_and_only_ours_runs_under_the_command(tmp_path, monkeypatch):
    monkeypatch.setenv(huge_pages.VARIABLE, "inherited")
    script = tmp_path / "program.py"
    script.write_text(PROGRAM)
    with variants.started([UNMODIFIED, TUNED, TUNED_SMALL_PAGES, OURS], [str(script)]) as processes:
        assert processes[UNMODIFIED].turn() == [[], None, False]
        assert processes[TUNED].turn() == [["--fused"], "1", False]
        assert processes[TUNED_SMALL_PAGES].turn() == [["--fused"], None, False]
        assert processes[OURS].turn() in ([[], "1", True], [[], None, True])
        assert processes[UNMODIFIED].finish() == "noise\n"


def test_a_failing_program_raises_with_its_output():
    failing = variants.started([UNMODIFIED], ["-c", "raise SystemExit('no data')"])
    with pytest.raises(RuntimeError, match="status 1:\nno data"), failing:
        pass


def test_rotation_puts_each_variant_first_once():
    assert ["".join(variants.rotated("abc", count)) for count in range(4)] == ["abc", "bca", "cab", "abc"]
