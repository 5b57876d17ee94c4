"""Under `gradquorum run`, ranks exit as they do under plain DDP."""

import json
import signal

import pytest

from tests.launcher.support import PYTHON, RUN

launching = pytest.importorskip("tests.torch.ddp.launching")

pytestmark = pytest.mark.linux


@pytest.mark.parametrize("start", [RUN, pytest.param(PYTHON, marks=pytest.mark.soak)], ids=["ours", "plain"])
def test_failing_rank_makes_the_other_rank_exit_in_the_same_step(start, tmp_path):
    """The process group's timeout is 30 minutes, so a rank that waited for it would fail the test."""
    expected = {
        "killed before wrapping": [[1, -signal.SIGKILL], [0, 0]],
        "killed in forward": [[1, -signal.SIGKILL], [4, 4]],
        "bad id": [[1, 1], [4, 4]],
        "raises in backward": [[1, 1], [4, 4]],
    }
    if start is RUN:
        expected["killed before its rows"] = [[1, -signal.SIGKILL], [4, 4]]
    done = launching.run(tmp_path, *start, launching.PROGRAMS / "failing.py", *expected)
    assert json.loads(done.stdout) == expected, done.stderr
    assert done.stderr.count("2 ranks: each sends") == (len(expected) - 1 if start is RUN else 0), done.stderr


@pytest.mark.soak_only
@pytest.mark.parametrize("part", range(5))
def test_ranks_never_abort_at_exit(part, tmp_path):
    """A Gloo thread aborts the process if it frees a tensor during interpreter shutdown. The parts total 50 runs."""
    done = launching.run(tmp_path, *RUN, launching.PROGRAMS / "repeated.py", "10", preload=())
    assert done.stdout.splitlines() == ["0 0"] * 10, done.stderr
    assert done.stderr.count("2 ranks: each sends") == 10, done.stderr
