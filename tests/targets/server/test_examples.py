"""The `torchrun_style.py` example trains its model and validates its arguments."""

import os
import re
import subprocess
from pathlib import Path

import pytest

import gradquorum as gq
from tests.support import STRICT_PYTHON, TIMEOUT

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[3] / "examples"


def check(output, errors):
    assert errors == ""
    found = re.fullmatch(r"200 steps; mean distance to the optimum: (\d\.\d+)\n", output)
    assert found, output
    assert float(found[1]) < 0.2  # The distance is 1 before training.


TORCHRUN_STYLE = [*STRICT_PYTHON, str(EXAMPLES / "torchrun_style.py")]


def start_rank(folder, rank):
    env = {**os.environ, "RANK": str(rank), "WORLD_SIZE": "4"}
    pipe = subprocess.PIPE
    return subprocess.Popen([*TORCHRUN_STYLE, str(folder)], env=env, stdout=pipe, stderr=pipe, text=True)


def run_torchrun_style(folder, order):
    processes = [start_rank(folder, rank) for rank in order]
    try:
        outputs = [process.communicate(timeout=100) for process in processes]
    finally:
        for process in processes:
            process.kill()
    assert [process.returncode for process in processes] == [0, 0, 0, 0], outputs
    check(*outputs.pop(order.index(0)))
    assert outputs == [("", "")] * 3


def test_torchrun_style_runs_twice_in_one_folder(tmp_path):
    run_torchrun_style(tmp_path / "run", [0, 1, 2, 3])
    run_torchrun_style(tmp_path / "run", [3, 1, 2, 0])


def test_torchrun_style_runs_again_after_its_processes_were_killed(tmp_path):
    with start_rank(tmp_path / "run", 0) as chief:
        try:
            gq.attach("model", tmp_path / "run" / "server", timeout=TIMEOUT).close()
        finally:
            chief.kill()
    assert (tmp_path / "run" / "server").is_socket()
    run_torchrun_style(tmp_path / "run", [3, 1, 2, 0])


@pytest.mark.parametrize(
    ("arguments", "variables", "words"),
    [
        ([], {"RANK": "0", "WORLD_SIZE": "4"}, "usage: .*DIRECTORY"),
        (["x"], {}, "RANK and WORLD_SIZE: expected numbers, as torchrun sets them; got 'RANK'"),
        (["x"], {"RANK": "0", "WORLD_SIZE": "1"}, "WORLD_SIZE: expected 2 or more .*, got 1"),
    ],
)
def test_torchrun_style_prints_a_one_line_error_for_bad_arguments(tmp_path, arguments, variables, words):
    env = {name: value for name, value in os.environ.items() if name not in ("RANK", "WORLD_SIZE")} | variables
    done = subprocess.run(
        [*TORCHRUN_STYLE, *arguments], cwd=tmp_path, env=env, capture_output=True, text=True, timeout=100
    )
    assert done.returncode == 1
    assert re.fullmatch(words + r".*\n", done.stderr), done.stderr
    assert not list(tmp_path.iterdir())
