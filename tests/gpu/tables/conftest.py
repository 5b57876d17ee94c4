import pytest
import torch

import gradquorum.torch as gqt
from gradquorum.torch.kernels import gpu_limits, sizes


@pytest.fixture(autouse=True)
def _tiny_tables_gain(monkeypatch):
    """Let tables of a size that the interpreter can train count as large, and start with an empty report."""
    monkeypatch.setenv("GRADQUORUM_GPU", "1")
    monkeypatch.setattr(sizes, "SMALL_GPU_TABLE", 1000)
    monkeypatch.setattr("gradquorum.torch.automatic.switch.LARGE", 100)
    monkeypatch.setattr(gpu_limits, "_uses_graphs", False)
    torch.compiler.reset()
    gqt.explain(clear=True)
