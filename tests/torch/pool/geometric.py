"""PyTorch Geometric 2.8 calls `torch.jit.script` while it is imported, and PyTorch 2.16 lacks that."""

import functools
import warnings

import pytest
import torch


@functools.cache
def _missing_name():
    """Try only once: a second import would meet the remains of the first, and fail in another way."""
    try:
        with warnings.catch_warnings(action="ignore"):
            pytest.importorskip("torch_geometric")
    except AttributeError as error:
        if error.obj is not torch.jit:
            raise
        return error.name
    return None


def layers():
    """Return `torch_geometric.nn`. The test is an expected failure for as long as this PyTorch cannot import it."""
    if name := _missing_name():
        pytest.xfail(f"PyTorch Geometric needs torch.jit.{name}, which PyTorch {torch.__version__} lacks")
    return pytest.importorskip("torch_geometric.nn")
