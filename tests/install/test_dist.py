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
    """Return a function that runs a command in a fresh environment with the wheel. PATH has only that environment."""
    wheel, folder = built("-*.whl"), tmp_path_factory.mktemp("fresh")
    assert not folder.is_relative_to(ROOT)
    venv.create(folder / "venv", symlinks=True)
    path = folder / "venv" / "bin"
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "CC", "CXX"))}
    options = {"cwd": folder, "env": env | {"PATH": os.fspath(path)}}
    pip = [
        sys.executable,
        "-m",
        "pip",
        "--python",
        path / "python",
        "install",
        "--no-compile",
        "--only-binary",
        ":all:",
    ]
    output_of([*pip, f"{wheel}[cli]"], **options)
    assert not any(shutil.which(name, path=path) for name in ("c++", "g++", "clang++", "cc"))
    return lambda command: output_of(command, shell=True, **options)


def test_wheel_has_the_native_engine_without_a_compiler(shell):
    code = "import sys, gradquorum as gq; print(gq.engine_name, gq.__file__.startswith(sys.prefix))"
    assert shell(f"python -W error -c '{code}'") == "native True\n"


def test_wheel_runs_the_demo_on_the_native_engine(shell):
    assert "native engine" in shell("gradquorum demo --compare 0")


@pytest.mark.parametrize("system", ["linux", "others"])
def test_wheel_passes_the_test_commands_of_cibuildwheel(shell, system):
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["cibuildwheel"]
    assert (settings["test-extras"], settings["test-groups"]) == (["cli"], ["test"])
    python = shell("command -v python").strip()
    output_of([sys.executable, "-m", "pip", "--python", python, "install", "--no-compile", "--group=test"], cwd=ROOT)
    commands = settings.get(system, settings)["test-command"]
    assert any("--processes" in command for command in commands) == (system == "linux")
    for command in commands:
        output = shell(command.replace("{project}", str(ROOT)))
        assert (" passed" if "pytest" in command else "native") in output
    assert "pytest" in commands[-1]


def test_wheel_is_manylinux_and_contains_the_whole_package():
    wheel = built("-*.whl")
    assert re.search(rf"-manylinux\w+_{platform.machine()}\.", wheel.name)
    with zipfile.ZipFile(wheel) as archive:
        names = {name for name in archive.namelist() if name.startswith("gradquorum") and not name.endswith("/")}
    source = ROOT / "src"
    wanted = {str(file.relative_to(source)) for file in source.rglob("*") if file.suffix in (".py", ".pyi", ".typed")}
    assert wanted | {"gradquorum/LICENSES.txt"} <= names
    assert [name for name in names if ".so" in name and not name.startswith("gradquorum/_native.")] == []


def test_sdist_contains_all_sources_and_nothing_built():
    with tarfile.open(built(".tar.gz")) as archive:
        names = [name.partition("/")[2] for name in archive.getnames()]
    assert {"LICENSE", "CMakeLists.txt", "tests/conftest.py", "docs/training.md"} <= set(names)
    sources = [file for folder in ("src", "cpp") for file in (ROOT / folder).rglob("*") if file.is_file()]
    assert {str(file.relative_to(ROOT)) for file in sources if file.parent.name != "__pycache__"} <= set(names)
    assert [name for name in names if re.search(r"\.(so|pyc|whl)$|^(build|dist|\.venv[^/]*)/", name)] == []


@pytest.mark.parametrize(
    ("system", "classifier", "tags"),
    [
        ("linux", "POSIX :: Linux", ["manylinux_x86_64", "manylinux_aarch64"]),
        ("macos", "MacOS", ["macosx_x86_64", "macosx_arm64"]),
        ("windows", "Microsoft :: Windows", ["win_amd64"]),
    ],
)
def test_cibuildwheel_builds_for_each_supported_python_on_each_system(system, classifier, tags):
    pytest.importorskip("cibuildwheel")
    classifiers = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]
    assert f"Operating System :: {classifier}" in classifiers
    minors = re.findall(r"Python :: 3\.(\d+)", " ".join(classifiers))
    builds = output_of(
        [sys.executable, "-m", "cibuildwheel", f"--platform={system}", "--print-build-identifiers"], cwd=ROOT
    )
    assert set(builds.split()) == {f"cp3{minor}-{tag}" for minor in minors for tag in tags}
