"""The training examples run and reduce their error."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.manual import block
from tests.resuming import steps_after_kill
from tests.support import STRICT_PYTHON

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[2] / "examples" / "matrix_factorisation.py"


def test_accumulator_example_learns_and_drops_late_gradients():
    command = [*STRICT_PYTHON, EXAMPLE.with_name("accumulator.py")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stderr) == (0, "")
    accuracy, baseline = map(float, re.findall(r"([\d.]+)%", done.stdout))
    assert accuracy > 2.5 * baseline
    assert int(re.search(r"stale gradients by worker: \[.*, (\d+)\]", done.stdout)[1]) > 0


@pytest.mark.linux
def test_matrix_factorization_learns_identically_with_one_and_four_workers():
    one, four = (
        subprocess.run([*STRICT_PYTHON, EXAMPLE, *arguments], capture_output=True, text=True, timeout=100)
        for arguments in (["1"], [])
    )
    assert (four.returncode, four.stderr) == (0, "")
    assert one.stdout == four.stdout
    errors = [float(error) for error in re.findall(r"^epoch \d: error (\S+)$", four.stdout, re.MULTILINE)]
    assert len(errors) == 5
    assert errors[-1] < 0.2 < errors[0]  # The noise in the data is 0.1.


@pytest.mark.linux
def test_backup_workers_example_learns(tmp_path):
    code = block("backups")
    check = """
    guess = table @ params.export("item").T
    assert np.square(guess - np.indices(guess.shape).sum(0) % 2).mean() < 0.01  # it begins at 0.5
"""
    (tmp_path / "program.py").write_text(code + check)
    done = subprocess.run([*STRICT_PYTHON, "program.py"], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout, done.stderr) == (0, "200 rounds\n", "")


@pytest.mark.linux
def test_backup_workers_example_resumes_after_a_kill(tmp_path):
    (tmp_path / "program.py").write_text(block("backups"))
    assert steps_after_kill("program.py", tmp_path, 120) == list(range(100, 200))
