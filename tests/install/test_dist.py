"""The sdist and the wheel that `make dist` has built, and the configuration of cibuildwheel."""

import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
import venv
import zipfile

import pytest

import gradquorum as gq
from tests.install.installing import ROOT

pytestmark = pytest.mark.slow


def built(pattern):
    files = list((ROOT / "dist").glob(f"gradquorum-{gq.__version__}{pattern}"))
    if not files:
        pytest.skip("run make dist first")
    (file,) = files
    return file


def output_of(command, **options):
    done = subprocess.run(command, capture_output=True, text=True, timeout=280, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def shell(tmp_path_factory):
    """A function that runs a command in a fresh environment with the wheel. Only its programs are on the PATH."""
    wheel, folder = built("-*.whl"), tmp_path_factory.mktemp("fresh")
    assert not folder.is_relative_to(ROOT)
    venv.create(folder / "venv", symlinks=True)
    path = folder / "venv" / "bin"
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "CC", "CXX"))}
    options = {"cwd": folder, "env": env | {"PATH": os.fspath(path)}}
    pip = [sys.executable, "-m", "pip", "--python", path / "python", "install", "--only-binary", ":all:"]
    output_of([*pip, f"{wheel}[cli]"], **options)
    assert not any(shutil.which(name, path=path) for name in ("c++", "g++", "clang++", "cc"))
    return lambda command: output_of(command, shell=True, **options)


def test_wheel_when_installed_without_a_compiler_expect_the_native_engine(shell):
    code = "import sys, gradquorum as gq; print(gq.engine_name, gq.__file__.startswith(sys.prefix))"
    assert shell(f"python -W error -c '{code}'") == "native True\n"


def test_wheel_runs_the_demo_on_the_native_engine(shell):
    assert "native engine" in shell("gradquorum demo --compare 0")


def test_wheel_passes_the_test_commands_of_cibuildwheel(shell):
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["cibuildwheel"]
    assert settings["test-extras"] == ["cli"]
    for command in settings["test-command"]:
        assert "native" in shell(command)


def test_wheel_is_repaired_and_holds_the_whole_package():
    wheel = built("-*.whl")
    assert re.search(rf"-manylinux\w+_{platform.machine()}\.", wheel.name)
    with zipfile.ZipFile(wheel) as archive:
        names = {name for name in archive.namelist() if name.startswith("gradquorum") and not name.endswith("/")}
    source = ROOT / "src"
    wanted = {str(file.relative_to(source)) for file in source.rglob("*") if file.suffix in (".py", ".pyi", ".typed")}
    assert wanted | {"gradquorum/LICENSES.txt"} <= names
    assert [name for name in names if ".so" in name and not name.startswith("gradquorum/_native.")] == []


def test_sdist_holds_sources_only():
    with tarfile.open(built(".tar.gz")) as archive:
        names = [name.partition("/")[2] for name in archive.getnames()]
    assert {"LICENSE", "CMakeLists.txt", "tests/conftest.py", "docs/training.md"} <= set(names)
    assert [name for name in names if re.search(r"\.(so|pyc|whl)$|^(build|dist|\.venv[^/]*)/", name)] == []


def test_cibuildwheel_builds_for_each_supported_python_on_both_architectures():
    pytest.importorskip("cibuildwheel")
    classifiers = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]
    minors = re.findall(r"Python :: 3\.(\d+)", " ".join(classifiers))
    builds = output_of(
        [sys.executable, "-m", "cibuildwheel", "--platform=linux", "--print-build-identifiers"], cwd=ROOT
    )
    assert set(builds.split()) == {f"cp3{minor}-manylinux_{arch}" for minor in minors for arch in ("x86_64", "aarch64")}
