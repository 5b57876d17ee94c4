"""The annotations match the library's behavior: mypy --strict runs on files of correct and incorrect usage."""

import inspect
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import gradquorum
from gradquorum.api.server import AccumulatorOptions, GroupOptions

pytest.importorskip("mypy")

HERE = Path(__file__).parent
SOURCE = Path(gradquorum.__file__).parent.parent


def mypy(file, tmp_path):
    command = [
        sys.executable,
        "-m",
        "mypy",
        "--strict",
        "--no-error-summary",
        "--config-file=",
        f"--cache-dir={tmp_path}",
        file,
    ]
    # mypy finds an installed package by itself, and rejects site-packages in MYPYPATH.
    env = {**os.environ, "MYPYPATH": "" if SOURCE.name == "site-packages" else str(SOURCE)}
    done = subprocess.run(command, capture_output=True, text=True, cwd=tmp_path, env=env)
    # Keep only this file's errors, because the frameworks that the adapters import may not be installed.
    return "".join(line for line in (done.stdout + done.stderr).splitlines(True) if f"{file.name}:" in line)


@pytest.fixture(scope="module")
def cache(tmp_path_factory):
    return tmp_path_factory.mktemp("mypy")


@pytest.mark.timeout(600)
@pytest.mark.slow
def test_correct_usage_passes_mypy(cache):
    assert mypy(HERE / "usage.py", cache) == ""


@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.timeout(600)
@pytest.mark.soak_only
def test_tensors_and_dtypes_of_frameworks_are_accepted(cache):
    pytest.importorskip("torch")
    pytest.importorskip("jax")
    assert mypy(HERE / "frameworks.py", cache) == ""


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.timeout(600)
def test_subclasses_and_lists_of_optimizers_are_accepted(cache):
    pytest.importorskip("torch")
    assert mypy(HERE / "subclasses.py", cache) == ""


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.timeout(600)
def test_class_of_a_keras_optimizer_keeps_its_type(cache):
    pytest.importorskip("keras")
    assert mypy(HERE / "keras_optimizers.py", cache) == ""


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_mypy_flags_exactly_the_lines_marked_as_wrong(cache):
    expected = {n for n, line in enumerate((HERE / "wrong.py").read_text().splitlines(), 1) if "# wrong" in line}
    found = {int(n) for n in re.findall(r"wrong\.py:(\d+): error:", mypy(HERE / "wrong.py", cache))}
    assert found == expected


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        (gradquorum.SparseConditionalAccumulator, AccumulatorOptions),
        (gradquorum.ConditionalAccumulator, AccumulatorOptions),
        (gradquorum.AccumulatorGroup, GroupOptions),
    ],
)
def test_server_declares_every_option_of_the_class(kind, options):
    own = {"dtype", "shape", "members", "shared_name", "target", "device"}  # A server rejects a device.
    assert options.__optional_keys__ == inspect.signature(kind).parameters.keys() - own


def test_package_declares_its_types():
    assert (Path(gradquorum.__file__).parent / "py.typed").exists()
