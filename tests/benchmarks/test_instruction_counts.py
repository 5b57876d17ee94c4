"""The regression check parses callgrind's output correctly, and enforces its tolerance."""

import json

import pytest

from benchmarks.instructions import counts
from benchmarks.instructions.__main__ import ACCEPTED, check_counts

COMPILER = "gcc 1.2.3 x86_64"

DUMP = """\
# callgrind format
positions: line
events: Ir
summary: 1234567

ob=(8) /somewhere/build/instructions
fl=(161) ???
fn=(1) gradquorum::one()
0 432
cob=(3) /usr/lib/libc.so.6
cfn=(2) memcpy
calls=72 80
0 512
+5 16

ob=(3)
fn=(2)
0 999

ob=(8)
fn=(3) gradquorum::two()
0 50
cfn=(1)
calls=1 0
0 944
* 2

totals: 1499
"""


def test_own_instructions_excludes_the_cost_of_libraries():
    assert counts.own_instructions(DUMP.splitlines(), "instructions") == 432 + 16 + 50 + 2


@pytest.mark.parametrize(("got", "fits"), [(1000, True), (1030, True), (970, True), (1031, False), (969, False)])
def test_compare_tolerates_three_percent_in_either_direction(got, fits):
    problems = counts.compare({"merge": got}, {"merge": 1000})
    assert bool(problems) != fits
    assert fits or all(words in problems[0] for words in ("merge", f"{got:,}", "1,000", f"{got / 1000 - 1:+.2%}"))


def test_compare_reports_added_and_removed_cases():
    new, gone = {"merge": 5, "new": 1}, {"merge": 5, "gone": 1}
    assert [problem.split(":")[0] for problem in counts.compare(new, gone)] == ["gone", "new"]


@pytest.fixture
def accepted(tmp_path):
    path = tmp_path / "accepted.json"
    counts.write(path, {"clang 7 x86_64": {"merge": 1}, COMPILER: {"merge": 1000, "merge wide": 500}})
    return path


def test_check_counts_passes_within_the_tolerance(accepted, capsys):
    assert check_counts(COMPILER, {"merge": 1001, "merge wide": 500}, accepted) is None
    assert "all 2 counts are within 3%" in capsys.readouterr().out


def test_check_counts_names_a_changed_count_and_how_to_accept_it(accepted):
    wrong = check_counts(COMPILER, {"merge": 1001, "merge wide": 400}, accepted)
    assert "merge wide: 400 instructions, accepted are 500" in wrong
    assert "merge: " not in wrong
    assert "make accept-instructions" in wrong


def test_check_counts_passes_with_a_notice_for_an_unknown_compiler(accepted, capsys):
    assert check_counts("gcc 99 x86_64", {"merge": 7}, accepted) is None
    out = capsys.readouterr().out
    assert "NOTHING COMPARED" in out
    assert "gcc 99 x86_64" in out
    assert COMPILER in out
    assert check_counts("gcc 99 x86_64", {"merge": 7}, accepted, required=True) is not None


def test_check_counts_skips_and_keeps_wide_kernels_on_an_old_cpu(accepted, capsys):
    assert check_counts(COMPILER, {"merge": 1000}, accepted) is None
    assert "cannot run the wide kernels" in capsys.readouterr().out
    assert check_counts(COMPILER, {"merge": 1100}, accepted) is not None
    assert check_counts(COMPILER, {"merge": 1100}, accepted, accept=True) is None
    assert counts.read(accepted)[COMPILER] == {"merge": 1100, "merge wide": 500}


def test_accept_replaces_only_the_counts_of_this_compiler(accepted):
    assert check_counts(COMPILER, {"new": 5, "new wide": 3}, accepted, accept=True) is None
    assert json.loads(accepted.read_text()) == {"clang 7 x86_64": {"merge": 1}, COMPILER: {"new": 5, "new wide": 3}}
    assert check_counts(COMPILER, {"new": 5, "new wide": 3}, accepted) is None


def test_accepted_file_has_every_case_with_and_without_wide_kernels():
    for compiler, cases in counts.read(ACCEPTED).items():
        assert cases, compiler
        if compiler.endswith("x86_64"):
            assert {f"{name} wide" for name in counts.without_wide(cases)} == set(filter(counts.is_wide, cases))
