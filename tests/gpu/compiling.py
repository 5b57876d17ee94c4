"""Compiles kernels for real GPUs, on any machine. This finds what the interpreter lets through.

A test runs its code under `recorded_launches`, and passes the result to `check_compiled`. Triton cannot compile in a
process that interprets, so that function runs this file as a program.
"""

import contextlib
import importlib
import pickle
import re
import sys
import tempfile
from pathlib import Path

import pytest
from triton.backends.compiler import GPUTarget

from gradquorum.core.gpu import launch

INEXACT = re.compile(r"\b(?:fma\.|(?:atom|red)\.\S*add|div\.(?:full|approx)|(?:r?sqrt|rcp)\.approx|\w+\.\S*ftz)\S*")
"""Instructions that round unlike the CPU, or add in any order."""
HOPPER = ("cuda", 90, 32)
OTHER_GPUS = [("cuda", 75, 32), ("hip", "gfx942", 64)]


@contextlib.contextmanager
def recorded_launches():
    """Yield a list that gets the module, name and variant of each distinct launch."""
    launches = []

    def recording(kernel, device, grid, **named):
        constants = dict(named)
        arguments = [constants.pop(name, None) for name in kernel.arguments]
        kinds = tuple(
            (one.dtype, not one.data_ptr() % launch.ALIGNMENT) if hasattr(one, "dtype") else type(one)
            for one in arguments
        )
        function = kernel.function.fn
        record = function.__module__, function.__name__, launch.Variant(kinds, tuple(constants.items()))
        if record not in launches:
            launches.append(record)
        call(kernel, device, grid, **named)

    call = launch.Kernel.__call__
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(launch.Kernel, "__call__", recording)
        yield launches


def check_compiled(launches, *modules):
    """Check that the launches cover all kernels of `modules`, and compile to exact arithmetic without a warning.

    Each kernel's first variant is also compiled for an old GPU and for AMD's.

    Returns:
        For each kernel's name, the PTX of its variants.
    """
    from tests.interpreters import run_python

    firsts = {name: (module, name, variant) for module, name, variant in reversed(launches)}
    kernels = {name for module in modules for name, one in vars(module).items() if isinstance(one, launch.Kernel)}
    assert kernels <= firsts.keys()
    jobs = [(*one, HOPPER) for one in launches] + [(*one, gpu) for one in firsts.values() for gpu in OTHER_GPUS]
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "jobs")
        file.write_bytes(pickle.dumps(jobs))
        run_python("-W", "error", __file__, file, variables={"TRITON_INTERPRET": "0"})
        texts = pickle.loads(file.read_bytes())
    ptx = {}
    for (_, name, variant), text in zip(launches, texts, strict=False):
        assert not set(INEXACT.findall(text)), f"{name}: {variant}"
        ptx.setdefault(name, []).append(text)
    return ptx


def _compile(module, name, variant, target):
    return getattr(importlib.import_module(module), name).compile(variant, GPUTarget(*target)).asm.get("ptx")


if __name__ == "__main__":
    file = Path(sys.argv[1])
    file.write_bytes(pickle.dumps([_compile(*job) for job in pickle.loads(file.read_bytes())]))
