"""PyTorch Geometric 2.8 calls `torch.jit.script` at import, and PyTorch 2.16 lacks that function."""

import importlib.util
import warnings

import pytest
import torch


def layers():
    """Return `torch_geometric.nn`, or xfail if it is not installed and PyTorch lacks `torch.jit.script`."""
    if not hasattr(torch.jit, "script") and importlib.util.find_spec("torch_geometric") is None:
        pytest.xfail(f"PyTorch Geometric needs torch.jit.script, which PyTorch {torch.__version__} lacks")
    with warnings.catch_warnings(action="ignore"):
        return pytest.importorskip("torch_geometric.nn")
