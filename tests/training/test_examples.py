"""The examples of training run, and end better than they began."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.resuming import program_of, steps_after_kill
from tests.support import STRICT_PYTHON

EXAMPLE = Path(__file__).parents[2] / "examples" / "matrix_factorisation.py"
FORMS = [[], ["--processes"]] if sys.platform == "linux" else [[]]


@pytest.mark.parametrize("form", FORMS, ids=lambda form: " ".join(form) or "threads")
@pytest.mark.slow
def test_matrix_factorisation_goes_on_when_a_worker_is_gone_half_way(form):
    done = subprocess.run([*STRICT_PYTHON, str(EXAMPLE), *form], capture_output=True, text=True, timeout=100)
    assert done.returncode == 0
    if done.stderr:  # it looks once a second
        assert re.fullmatch("run: 3 of 4 workers are left, .*\n", done.stderr)
    found = re.findall(r"^(.*): error (\d+\.\d+), (\d) workers$", done.stdout, re.MULTILINE)
    assert [text for text, _, _ in found] == ["at first", "half-way, without the last worker", "at the end"]
    assert (found[0][2], found[2][2]) == ("4", "3")  # half-way the server may not have noticed yet
    first, half, last = (float(error) for _, error, _ in found)
    assert first > 2
    assert half < first / 2
    assert last < min(half, 0.5)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="servers need Linux")
def test_example_of_the_documentation_does_what_it_says(tmp_path):
    text = (EXAMPLE.parents[1] / "docs" / "training.md").read_text(encoding="utf-8")
    code = re.search(r"^```python\n(.*?)^```", text, re.MULTILINE | re.DOTALL)[1]
    check = """
    guess = table @ params.export("item").T
    assert np.square(guess - np.indices(guess.shape).sum(0) % 2).mean() < 0.01  # it begins at 0.5
"""
    (tmp_path / "program.py").write_text(code + check)
    done = subprocess.run([*STRICT_PYTHON, "program.py"], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout, done.stderr) == (0, "200 rounds\n", "")


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="servers need Linux")
def test_example_of_the_documentation_resumes_after_a_kill(tmp_path):
    assert steps_after_kill(program_of("training.md", tmp_path), tmp_path, 120) == list(range(100, 200))
