"""gradquorum imports no framework unless it is used, and its errors name a missing framework."""

import importlib
import re
import subprocess
import sys

import pytest

import gradquorum as gq

LOADED = (
    "import sys; print({'torch', 'triton', 'jax', 'tensorflow', 'ray'} & {name.split('.')[0] for name in sys.modules})"
)


def output_of(code):
    done = subprocess.run([sys.executable, "-W", "error", "-c", code], capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_numpy_usage_imports_no_framework():
    code = (
        "import numpy as np, gradquorum as gq; acc = gq.SparseConditionalAccumulator('float32', (5, 1))\n"
        "acc.apply_grad([1], [[1.0]]); acc.apply_indexed_slices_grad(([1], [[1.0]])); acc.take_grad(1)\n"
        "try: acc.apply_indexed_slices_grad(object())\n"
        "except gq.InvalidArgumentError: pass\n"
    )
    assert output_of(f"import warnings; warnings.simplefilter('ignore')\n{code}{LOADED}") == "set()\n"


NEEDS = [("torch", "needs PyTorch"), ("jax", "needs JAX"), ("tensorflow", "needs TensorFlow")]


@pytest.mark.parametrize(("name", "words"), NEEDS)
def test_import_error_names_the_missing_framework(name, words):
    code = (
        f"import sys; sys.modules['{name}'] = None\n"
        f"try: import gradquorum.{name}\n"
        f"except ModuleNotFoundError as error: print(error.name, error)"
    )
    expected = rf"{name} gradquorum\.{name} {words}.*pip install {name}\n"
    assert re.fullmatch(expected, output_of(code))


def test_import_error_names_the_metrics_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    monkeypatch.delitem(sys.modules, "gradquorum.metrics", raising=False)
    with pytest.raises(ModuleNotFoundError, match=r"'metrics' extra.*pip install prometheus-client"):
        importlib.import_module("gradquorum.metrics")


@pytest.mark.posix(reason="Windows refuses Ray before it is imported")
@pytest.mark.slow
def test_ray_target_without_ray_raises_and_leaves_no_thread():
    code = (
        "import sys, threading, gradquorum as gq; sys.modules['ray'] = None\n"
        "try: gq.SparseConditionalAccumulator('float32', target='ray')\n"
        "except gq.GradQuorumError as error: print(error, threading.active_count())\n"
    )
    assert re.fullmatch(r"target='ray': needs Ray: pip install ray 1\n", output_of(code))


def test_unknown_attribute_raises_attribute_error():
    import gradquorum as gq

    with pytest.raises(AttributeError, match="has no attribute 'numpy'"):
        gq.numpy  # noqa: B018


@pytest.mark.parametrize(
    ("keras", "words"),
    [
        ("None", "needs Keras 3 on TensorFlow.*pip install keras tensorflow"),
        ("types.SimpleNamespace(__version__='2.15.0')", "needs Keras 3, but found 2.15.0.*TensorFlow 2.16"),
    ],
)
def test_import_error_names_the_keras_that_is_needed(keras, words):
    code = (
        f"import sys, types; sys.modules['keras'] = {keras}\n"
        f"try: import gradquorum.keras\n"
        f"except ImportError as error: print(error)"
    )
    assert re.fullmatch(rf"gradquorum\.keras {words}.*\n", output_of(code))


def test_a_gpu_without_pytorch_is_reported_at_once(monkeypatch):
    monkeypatch.setitem(sys.modules, "torch", None)
    assert gq.ConditionalAccumulator("float32", device="cpu").apply_grad([1.0])
    with pytest.raises(gq.UnsupportedSystemError, match=r"PyTorch is not installed.*omit device="):
        gq.ConditionalAccumulator("float32", device="cuda")


def test_import_error_names_the_pytorch_that_is_needed():
    code = (
        "import sys, types; sys.modules['torch'] = types.SimpleNamespace(__version__='2.10.0+cpu')\n"
        "try: import gradquorum.torch\n"
        "except ImportError as error: print(error)"
    )
    assert "needs PyTorch 2.11 or newer, but found 2.10.0+cpu" in output_of(code)
