"""Exporters. Each takes a model, example inputs and a path, and returns a callable for inputs of any size."""

import functools
import textwrap

import pytest
import torch

from tests.interpreters import run_python
from tests.torch import torchscript

QUIET = pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
"""Ignore the exporters' deprecation warnings. A warning that a trace may be incorrect remains an error."""


def program_of(model, example, strict=False):
    shapes = [[torch.export.Dim.AUTO] * one.ndim for one in example]
    return torch.export.export(model, example, dynamic_shapes=shapes, strict=strict)


def onnx(model, example, path, dynamo=True):
    runtime = pytest.importorskip("onnxruntime")
    pytest.importorskip("onnxscript")
    axes = {f"x{at}": {axis: f"n{at}{axis}" for axis in range(one.ndim)} for at, one in enumerate(example)}
    if dynamo:
        shapes = [dict.fromkeys(each, torch.export.Dim.DYNAMIC) for each in axes.values()]
        torch.onnx.export(model, example, path, input_names=[*axes], dynamic_shapes=shapes, dynamo=True)
    else:
        torch.onnx.export(model, example, path, input_names=[*axes], dynamic_axes=axes, dynamo=False)
    session = runtime.InferenceSession(path, providers=["CPUExecutionProvider"])

    def serve(*inputs):
        outputs = session.run(None, {name: one.numpy() for name, one in zip(axes, inputs, strict=True)})
        return tuple(map(torch.from_numpy, outputs))

    return serve


WAYS = {
    "eager": lambda model, example, path: model,
    "trace": lambda model, example, path: torchscript.trace(model, example),
    "export": lambda model, example, path: program_of(model, example).module(),
    "strict export": lambda model, example, path: program_of(model, example, strict=True).module(),
    "onnx": onnx,
    "traced onnx": functools.partial(onnx, dynamo=False),
}


def run_without_gradquorum(code, folder, preload=()):
    """Run code in a process that cannot import gradquorum, and return its output."""
    code = "import sys; sys.modules['gradquorum'] = None\n" + textwrap.dedent(code)
    return run_python("-c", code, preload=preload, cwd=folder).stdout
