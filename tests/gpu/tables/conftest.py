import pytest
import torch

import gradquorum.torch as gqt
from gradquorum.torch.kernels import choice


@pytest.fixture(autouse=True)
def _tiny_tables_gain(monkeypatch):
    """Let tables of a size that the interpreter can train count as large, and start with an empty report."""
    monkeypatch.setenv("GRADQUORUM_GPU", "1")
    monkeypatch.setattr(choice, "SMALL_GPU_TABLE", 1000)
    monkeypatch.setattr("gradquorum.torch.automatic.switch.LARGE", 100)
    monkeypatch.setattr(choice, "_uses_graphs", False)
    torch.compiler.reset()
    gqt.explain(clear=True)
