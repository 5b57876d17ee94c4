"""`gradquorum doctor`: checks the installation."""

from __future__ import annotations

import contextlib
import importlib
import importlib.metadata
import importlib.util
import os
import platform
from collections.abc import Callable
from functools import partial
from typing import Any

import click
import numpy as np
from click.exceptions import Exit
from numpy.typing import NDArray

import gradquorum as gq
from gradquorum.cli.output import escaped_lines
from gradquorum.core import gpu
from gradquorum.core.engine import available_engines
from gradquorum.core.errors import UnsupportedSystemError
from gradquorum.core.inputs.on_gpu import on_host
from gradquorum.core.system.cores import num_cores
from gradquorum.core.system.support import how_to_compile, require_processes, require_ray
from gradquorum.pool.calls import call_each
from gradquorum.pool.processes import ProcessBackend

_EXTRAS = {
    "metrics": ("prometheus_client", "gradquorum.metrics"),
    "torch": ("torch", "gradquorum.torch"),
    "jax": ("jax", "gradquorum.jax"),
    "tensorflow": ("tensorflow", "gradquorum.tensorflow"),
    "keras": ("keras", "gradquorum.keras"),
    "ray": ("ray", "gradquorum.ray"),
}
"""Maps each pip extra, such as ``torch``, to its package and the gradquorum module that needs the package."""


@click.command(short_help="Check that this installation works.")
def doctor() -> None:
    """Check that this installation works. Include the output in bug reports.

    This command checks the engine, which is the C++ or NumPy code that averages gradients. It also starts an
    accumulator server and a worker process, and imports the optional packages that are installed, such as PyTorch.
    If PyTorch sees a GPU, it averages gradients there too.

    The exit status is 1 if a check fails. A missing optional package is not a failure, and neither is a feature that
    needs another operating system or a GPU.
    """
    required = [line.partition(">")[0] for line in importlib.metadata.requires("gradquorum") or () if ";" not in line]
    versions = ", ".join(f"{name} {importlib.metadata.version(name)}" for name in required if name != "numpy")
    click.echo(f"gradquorum {gq.__version__}, NumPy {np.__version__}, {versions}, Python {platform.python_version()}")
    click.echo(platform.platform())
    checks: dict[str, Callable[[], str]] = {"engine": _check_engine, "processes": _check_processes}
    for extra, (package, module) in _EXTRAS.items():
        spec = importlib.util.find_spec(package)
        if spec is not None and spec.origin is not None:  # Skip a folder that merely has the package's name.
            checks[extra] = partial(_check_extra, package, module)
    if "keras" in checks:
        checks["keras"] = _check_keras
    if "torch" in checks:
        checks["run"] = _check_run
        checks["gpu"] = _check_gpu
    has_failed = False
    for name, check in checks.items():
        try:
            mark, words = "ok", check()
        except UnsupportedSystemError as error:
            mark, words = "no", str(error)
        except Exception as error:
            mark, words, has_failed = "FAILED", f"{type(error).__name__}: {error}", True
            if "_tf_api_names" in words:  # TensorFlow 2.22 sets this on a function that NumPy 2.6 has moved to C.
                words = "this TensorFlow needs an older NumPy: pip install 'numpy<2.6'"
        click.echo(f"{name:12}{mark:8}{escaped_lines(words)}")
    click.echo(f"not installed: {', '.join(extra for extra in _EXTRAS if extra not in checks) or 'nothing'}")
    if has_failed:
        raise Exit(1)


def _merge(engine: Any, target: str = "local", device: str | None = None) -> bytes:
    """Return the mean of two gradients, as bytes."""
    rng = np.random.default_rng(0)
    with gq.SparseConditionalAccumulator("float32", (None, 64), engine=engine, target=target, device=device) as acc:
        for _ in range(2):
            # Only large gradients reach a server through shared memory, and we want to test that path.
            acc.apply_grad(rng.integers(1000, size=4096), rng.standard_normal((4096, 64), np.float32))
        values: NDArray[np.float32] = on_host(acc.take_grad(2, timeout=30).values)
        return values.tobytes()


def _check_engine() -> str:
    """Check that the C++ ("native") and NumPy ("reference") engines agree, and describe the one in use."""
    results = {engine: _merge(engine) for engine in available_engines()}
    if len(set(results.values())) > 1:
        raise RuntimeError("the engines give different results")
    if "native" not in results:
        return f"reference, which is slow. To build the native engine, {how_to_compile()}"
    return f"native, on {num_cores()} cores"


def _check_processes() -> str:
    """Check that an accumulator on a `gq.Server` agrees with a local one, and that a worker process starts."""
    require_processes("servers, pools and keyed tables", "everything else works in one process")
    with gq.Server() as server:
        # Naming the engine suppresses the warning that the reference engine is slow.
        if _merge(gq.engine_name, server.address) != _merge(gq.engine_name):
            raise RuntimeError("a server gives a different result")
    with contextlib.closing(ProcessBackend()) as backend:
        call_each(backend, [os.getpid])
    return "a server answers and shares memory, and a worker starts"


def _check_run() -> str:
    """Check that `gradquorum run` can speed up tables with the installed PyTorch."""
    from gradquorum.torch._compat import why_no_ddp_exchange
    from gradquorum.torch.weights.sparsified.self_check import find_fault

    if gq.engine_name != "native":
        return "speeds nothing up without the native engine"
    if fault := find_fault():
        raise RuntimeError(fault)
    if fault := why_no_ddp_exchange():
        return f"can speed tables up, but DistributedDataParallel will all-reduce whole tables, because {fault}"
    return "this PyTorch passes our check, so `gradquorum run` and `sparsify` can speed tables up"


def _check_gpu() -> str:
    """Check that an accumulator on the current GPU agrees with one on the host, and so do the tables."""
    if reason := gpu.why_unavailable():
        raise UnsupportedSystemError(reason)
    import torch
    import triton

    from gradquorum.core.gpu.self_check import find_fault

    device = gpu.current_device()
    if fault := find_fault(device, with_tables=True):
        raise RuntimeError(fault)
    if _merge(gq.engine_name, device="cuda") != _merge(gq.engine_name):
        raise RuntimeError(f"{device} gives a different result than the host")
    name = "Triton's interpreter" if gpu.is_simulated else torch.cuda.get_device_name(device)
    return f"{name}, Triton {triton.__version__}; self-check passed"


def _check_extra(package: str, module: str) -> str:
    """Import our module for an optional package, and return the package's name and version."""
    if package == "ray":
        require_ray()
    adapter = importlib.import_module(module)
    for name in getattr(adapter, "__all__", ()):
        getattr(adapter, name)  # Some names are loaded lazily.
    words = f"{package} {getattr(importlib.import_module(package), '__version__', '')}".rstrip()
    if package == "tensorflow":
        from gradquorum.tensorflow._compat import FEATURES
        from gradquorum.tensorflow.session import native

        if reasons := [feature.why_unavailable() for feature in FEATURES if not feature.is_available]:
            raise ImportError(". ".join(reasons))
        reason = native.why_unavailable()
        return f"{words}; sessions use the {f'store in Python, because {reason}' if reason else 'native store'}"
    return words


def _check_keras() -> str:
    """Train a table for one step, which runs the self-check."""
    try:
        import keras

        from gradquorum.keras import explain, optimizers, report
    except ImportError as error:  # Keras 2, or a Keras without its backend, comes along with other packages.
        raise UnsupportedSystemError(str(error)) from error
    words = f"keras {keras.__version__} on {keras.backend.backend()}"
    if reason := report.why_unsupported():
        raise UnsupportedSystemError(f"{words}: {reason}")
    with keras.device("cpu:0"):
        model = keras.Sequential([keras.layers.Embedding(report.MIN_TABLE_SIZE, 1)])
        model.compile(optimizers.Adam(), "mse", jit_compile=False)
        model.train_on_batch(np.arange(2), np.ones((2, 1)))
    [table] = explain(model).tables
    if table.reason:
        raise UnsupportedSystemError(f"{words}: {table}")
    kernels = f"stock operations, because {table.stock_reason}" if table.stock_reason else "native kernels"
    return f"{words}; self-check passed; {kernels}"
