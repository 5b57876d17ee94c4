"""The example, the manual's page, `gradquorum doctor` and the benchmarks."""

import re

import pytest
import torch

from gradquorum.cli import doctor
from gradquorum.core import gpu
from gradquorum.core.gpu import self_check
from tests import manual
from tests.interpreters import run_python

EXAMPLE = manual.ROOT / "examples/gpu_word_vectors.py"


def test_the_example_runs(device):
    output = run_python(EXAMPLE, "--device", device, "--steps", 2, "--batch", 8, "--dim", 3).stdout
    assert "step 1: loss" in output and "exception: " in output


@pytest.mark.cuda
def test_the_example_learns():
    first, *_, last = map(float, re.findall(r"loss (\S+)", run_python(EXAMPLE, "--steps", 300).stdout))
    assert last < 2.6 and first > 4


def test_the_manuals_programs_run(device, capsys):
    names = {}
    for code in manual.block("gpu-accumulator"), manual.block("gpu-model"):
        exec(code.replace('"cuda"', repr(str(device))), names)
    assert capsys.readouterr().out == "[1, 7] [2.0, 3.0]\n"
    assert names["model"].head.weight.grad.device == device


def test_the_doctor_reports_the_gpu_and_triton():
    name = "Triton's interpreter" if gpu.is_simulated else torch.cuda.get_device_name()
    assert re.fullmatch(rf"{re.escape(name)}, Triton 3\.\S+; self-check passed", doctor._check_gpu())


def test_the_doctor_finds_a_wrong_result(monkeypatch):
    from gradquorum.core.gpu.reducers import SparseReducer

    monkeypatch.setattr(SparseReducer, "_divisor", lambda *_: 1.0)
    with pytest.raises(RuntimeError, match="a different result than the host"):
        doctor._check_gpu()


def test_the_benchmarks_run():
    output = run_python("-m", "benchmarks.gpu", "--tiny").stdout
    assert "| 2 x 50 x 3 | zipf |" in output and "32 ids | SparseAdam |" in output


def test_self_check_forgets_that_the_gpu_was_full(device, monkeypatch):
    def full(*args, **kwargs):
        raise RuntimeError("CUDA error: out of memory")

    self_check.find_fault.cache_clear()
    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="out of memory"):
        patch.setattr(torch, "tensor", full)
        self_check.find_fault(device)
    assert self_check.find_fault(device) is None
