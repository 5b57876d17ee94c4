"""``gradquorum doctor`` reports which components work, fail or are missing."""

import os
import subprocess
import sys

import cloudpickle
import pytest

from gradquorum.cli import main
from gradquorum.core.engine import engine_name
from gradquorum.core.system.support import is_linux, is_windows
from tests.interpreters import python_path
from tests.support import TIMEOUT


def doctor(*path):
    """Run `doctor` with the given folders at the front of PYTHONPATH."""
    command = [sys.executable, "-m", "gradquorum", "doctor"]
    environment = os.environ | {"PYTHONPATH": python_path(*path)}
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False, env=environment)
    return done, {line.split()[0]: line.split(maxsplit=2)[1:] for line in done.stdout.splitlines()[2:-1]}


def test_doctor_checks_each_component_and_reports_failures(tmp_path):
    for package in ("jax", "keras", "tensorflow", "torch", "ray"):  # These files shadow the installed packages.
        (tmp_path / f"{package}.py").write_text("raise ImportError('libsomething.so.1 is missing')")
    done, checks = doctor(tmp_path)
    assert (checks["engine"][0], checks["processes"][0]) == ("ok", "ok" if is_linux() else "no")
    assert f"cloudpickle {cloudpickle.__version__}" in done.stdout.splitlines()[0]
    assert checks["engine"][1].startswith(engine_name)
    if is_windows():
        assert checks["ray"][0] == "no"
    for package in ("jax", "tensorflow", "torch") if is_windows() else ("jax", "tensorflow", "torch", "ray"):
        assert checks[package] == ["FAILED", "ImportError: libsomething.so.1 is missing"]
    assert (done.returncode, done.stderr) == (1, "")


def test_doctor_names_the_cure_if_tensorflow_fails_beside_numpy(tmp_path, monkeypatch, capsys):
    (tmp_path / "old_tensorflow.py").write_text("len._tf_api_names = ()")  # TensorFlow does this to `np.issubdtype`.
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("gradquorum.cli.doctor._EXTRAS", {"tensorflow": ("old_tensorflow", "old_tensorflow")})
    assert main(["doctor"]) == 1
    assert "pip install 'numpy<2.6'" in capsys.readouterr().out


@pytest.mark.parametrize("command", [[], ["doctor"], ["demo"]])
def test_short_option_prints_the_help(command, capsys):
    assert main([*command, "-h"]) == 0
    assert capsys.readouterr().out.startswith("Usage: gradquorum")


@pytest.mark.slow
def test_command_exits_silently_on_a_broken_pipe():
    command = [sys.executable, "-m", "gradquorum", "doctor"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        process.stdout.close()
        assert process.wait(TIMEOUT) == 1
        assert process.stderr.read() == ""


@pytest.mark.frameworks
@pytest.mark.parametrize(
    ("fault", "line"), [(None, "ok      this PyTorch passes"), ("why", "FAILED  RuntimeError: why")]
)
def test_doctor_reports_the_result_of_the_pytorch_self_check(fault, line, monkeypatch, capsys):
    self_check = pytest.importorskip("gradquorum.torch.weights.sparsified.self_check")
    monkeypatch.setattr("gradquorum.cli.doctor._EXTRAS", {"torch": ("torch", "gradquorum.torch")})
    if fault:
        monkeypatch.setattr(self_check, "find_fault", lambda: fault)
    assert main(["doctor"]) == (1 if fault else 0)
    assert f"run         {line}" in capsys.readouterr().out
