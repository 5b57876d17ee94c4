"""The tests of the code for GPUs. They run on a GPU if there is one, and otherwise in Triton's interpreter.

In the interpreter, the CPU stands in for the GPU: `gpu.is_gpu` then accepts CPU tensors, also in child processes. That
affects the whole process, so pytest collects this folder only if it is named, and it must be named alone.
"""

import os

import pytest
import torch

from gradquorum.core import gpu

os.environ["GRADQUORUM_GPU"] = "1"
HAS_GPU = torch.cuda.is_available()
if not HAS_GPU:
    os.environ.update(TRITON_INTERPRET="1", GRADQUORUM_SIMULATE_GPU="1")  # Triton reads this when it is imported.
    gpu.is_simulated = True


def pytest_configure(config):
    # PyTorch warns of this in any new thread whose first call to CUDA is a matrix product.
    config.addinivalue_line("filterwarnings", "ignore:Attempting to run cuBLAS, but there was no current CUDA context")


def pytest_collection_modifyitems(config, items):
    """Deselect what cannot run here, because CI counts a skipped test as failed."""
    marker = "interpreted" if HAS_GPU else "cuda"
    config.hook.pytest_deselected(items=[case for case in items if case.get_closest_marker(marker)])
    items[:] = [case for case in items if not case.get_closest_marker(marker)]


@pytest.fixture(scope="session")
def device():
    """Return the GPU, or the CPU that stands in for it."""
    return gpu.current_device()


@pytest.fixture(scope="session", autouse=True)
def _faster_interpreter():
    """Let the interpreter patch Triton once in a launch, and not in each call of a helper, which is slow."""
    if HAS_GPU:
        yield
        return
    from triton.runtime import interpreter

    patch_language, launch, scopes = interpreter._patch_lang, interpreter.GridExecutor.__call__, {}

    def patch_once(function):
        is_tritons = function.__module__.startswith("triton.")  # Triton's own helpers use another module.
        if is_tritons not in scopes:
            scopes[is_tritons] = patch_language(function)
        return scopes[is_tritons]

    def launch_afresh(*args, **kwargs):
        scopes.clear()
        return launch(*args, **kwargs)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(interpreter, "_patch_lang", patch_once)
        patch.setattr(interpreter.GridExecutor, "__call__", launch_afresh)
        yield


@pytest.fixture(autouse=True)
def _poisoned_memory(monkeypatch):
    """Fill new tensors with NaN or a huge integer, so that a kernel cannot rely on what it has not written."""

    def poisoning(allocate):
        def poisoned(*args, **kwargs):
            tensor = allocate(*args, **kwargs)
            if type(tensor) is torch.Tensor and tensor.layout is torch.strided and tensor.dtype is not torch.bool:
                is_integer = not (tensor.is_floating_point() or tensor.is_complex())
                tensor.data.fill_(torch.iinfo(tensor.dtype).max // 3 if is_integer else torch.nan)
            return tensor

        return poisoned

    for owner, name in (torch, "empty"), (torch, "empty_like"), (torch.Tensor, "new_empty"):
        monkeypatch.setattr(owner, name, poisoning(getattr(owner, name)))
