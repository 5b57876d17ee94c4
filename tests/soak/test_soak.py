"""The soak resumes where it stopped, and its parts together leave out no test."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.soak import runner
from tests.support import TIMEOUT, wait_until

pytestmark = [pytest.mark.linux, pytest.mark.slow]

COMMAND = [sys.executable, runner.__file__, "first", "second", "last:1/2", "last:2/2"]
MAKEFILE = """
first second last:
\t@echo $@$(SHARE) >> ran
\t@test ! -e $@.fails || { echo it broke; false; }
\t@test ! -e $@.hangs || { rm $@.hangs; exec sleep 600; }
"""


def commit():
    settings = ["-c", "user.name=Test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    subprocess.run(["git", *settings, "commit", "--quiet", "--allow-empty", "--message=Change"], check=True)
    return runner.current_commit()


@pytest.fixture
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("MAKEFLAGS", raising=False)
    Path("Makefile").write_text(MAKEFILE)
    subprocess.run(["git", "init", "--quiet"], check=True)
    commit()


def soak(*options):
    """Return the exit status and the targets that ran."""
    Path("ran").write_text("")
    done = subprocess.run([*COMMAND, *options], timeout=TIMEOUT)
    return done.returncode, Path("ran").read_text().split()


def row_of(part):
    table = subprocess.run([*COMMAND, "--status"], capture_output=True, text=True, timeout=TIMEOUT).stdout
    (row,) = (line.split() for line in table.splitlines() if line.startswith(part))
    return row


def test_soak_goes_on_after_a_failure_and_then_repeats_only_that_part(project):
    Path("second.fails").touch()
    assert soak() == (1, ["first", "second", "last1/2", "last2/2"])
    assert "it broke" in Path(row_of("second")[-1]).read_text()
    Path("second.fails").unlink()
    before, after = runner.current_commit(), commit()
    assert soak() == (0, ["second"])
    assert (row_of("first")[1], row_of("second")[1]) == (before, after)
    assert soak() == (0, [])


@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGKILL"])
def test_interrupted_soak_resumes_with_the_interrupted_part(project, name):
    Path("second.hangs").touch()
    process = subprocess.Popen(COMMAND, process_group=0)
    try:
        wait_until(lambda: not Path("second.hangs").exists())
    finally:
        os.killpg(process.pid, signal.Signals[name])
    assert process.wait(TIMEOUT) != 0
    assert row_of("second")[-1] == "interrupted"
    assert soak() == (0, ["second", "last1/2", "last2/2"])


def test_runs_side_by_side_keep_each_others_results(project):
    Path("first.hangs").touch()
    process = subprocess.Popen([*COMMAND, "--only", "first"], process_group=0)
    try:
        wait_until(lambda: not Path("first.hangs").exists())
        assert soak("--only", "second") == (0, ["second"])
    finally:
        os.killpg(process.pid, signal.SIGTERM)
    process.wait(TIMEOUT)
    assert (row_of("first")[-1], row_of("second")[-1]) == ("interrupted", "passed")


def test_passed_parts_run_again_on_request(project):
    everything = soak()
    assert soak("--only", "first", "last:2/2") == (0, ["first", "last2/2"])
    assert soak("--only", "last") == (0, ["last1/2", "last2/2"])
    assert soak("--only", "missing") == (2, [])
    assert soak("--fresh") == everything


def selected(pytester, *options):
    run = pytester.inline_run("-p", "tests.soak.selection", "-p", "tests.tiers", "--tier=soak", *options)
    return [report.head_line for report in run.listoutcomes()[0]]


def test_each_test_is_in_exactly_one_share(pytester):
    pytester.makeini("[pytest]\nmarkers = quick")
    pytester.makepyfile(**{f"test_{number}": f"def test_{number}(): pass" for number in range(10)})
    first, second = selected(pytester, "--share=1/2"), selected(pytester, "--share=2/2")
    assert first and second and sorted(first + second) == selected(pytester)


def test_only_further_cases_and_longer_loops_are_beyond_ci(pytester):
    pytester.makeini("[pytest]\nmarkers =\n quick\n one_case")
    pytester.makepyfile("""
        import pytest
        def test_plain(): pass
        def test_loop(repeats): pass
        @pytest.mark.one_case
        @pytest.mark.parametrize("size", [1, 2])
        def test_cases(size): pass
    """)
    assert selected(pytester, "--beyond-ci") == ["test_loop", "test_cases[1]"]
