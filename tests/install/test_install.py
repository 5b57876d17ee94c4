"""Installing with a compile error, with an unsuitable compiler, and without a compiler."""

import os
import shutil
import sys
from pathlib import Path

import pytest

from tests.install.installing import copy_sources, need_build_tools, pip_install, run_python

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.fixture(autouse=True)
def build_tools():
    need_build_tools()


@pytest.mark.long
def test_install_fails_on_a_compile_error(tmp_path):
    sources = copy_sources(tmp_path / "sources")
    header = sources / "cpp" / "bind" / "common.hpp"
    header.write_text('#include "this does not compile"\n')  # The compiler gives up at once.
    site = tmp_path / "site"
    # nanobind is compiled first. That is quickest as one file, without optimization.
    unity = "-Ccmake.define.CMAKE_UNITY_BUILD=ON", "-Ccmake.define.CMAKE_UNITY_BUILD_BATCH_SIZE=0"
    done = pip_install(sources, site, "-Ccmake.build-type=None", *unity)
    assert done.returncode != 0, done.stdout
    assert "this does not compile" in done.stdout
    assert not (site / "gradquorum").exists()


USE = """
import warnings
import gradquorum as gq
assert gq.__file__.startswith({site!r}), gq.__file__
assert gq.engine_name == "reference", gq.engine_name
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always")
    for number in range(3):
        with gq.SparseConditionalAccumulator("float32", (5, 1)) as acc:
            acc.apply_grad([3, 1, 3], [[30.0], [10.0], [1.0]])
            print(acc.engine, acc.take_grad(1).values.ravel().tolist())
        if number == 0:
            assert [w.category for w in caught] == [RuntimeWarning], caught
            assert "without its native engine" in str(caught[0].message)
            assert caught[0].filename == "<string>", caught[0]  # the line of the program, not one of the library
assert len(caught) == 1, caught
"""


def test_install_without_a_compiler_falls_back_to_the_reference_engine_and_warns_once(tmp_path):
    sources, site = copy_sources(tmp_path / "sources"), tmp_path / "site"
    # CMake looks for compilers in the system's folders, whatever PATH says, unless a toolchain file forbids it.
    (tmp_path / "hidden.cmake").write_text("set(CMAKE_FIND_USE_CMAKE_SYSTEM_PATH OFF)\n")
    settings = f"-Ccmake.define.CMAKE_TOOLCHAIN_FILE={tmp_path / 'hidden.cmake'}"
    tools = tmp_path / "bin"
    tools.mkdir()
    for tool in ("cmake", "ninja"):  # Link only these, because the environment's folder may also have a compiler.
        if (Path(sys.executable).parent / tool).exists():
            (tools / tool).symlink_to(Path(sys.executable).parent / tool)
    done = pip_install(sources, site, settings, PATH=os.fspath(tools))
    assert done.returncode == 0, done.stdout
    assert "no C++ compiler found; installing without the native engine" in done.stdout
    used = run_python(USE.format(site=os.fspath(site)), site)
    assert used.returncode == 0, used.stderr
    assert used.stdout.split("\n")[0] == "reference [10.0, 31.0]"


# Each mock is the real compiler with extra options that disable a feature which the kernels need.
UNABLE_COMPILERS = {
    "no vector extensions": "'-Dvector_size(bytes)=unused'",
    "no C++17": "-std=c++14",
}


def mock_compiler(folder, options):
    real = shutil.which("g++")
    if real is None:
        pytest.skip("the mock compilers are made of g++")
    mock = folder / "mock-c++"
    mock.write_text(f'#!/bin/sh\nexec {real} "$@" {options}\n')
    mock.chmod(0o755)
    return os.fspath(mock)


@pytest.mark.parametrize("kind", UNABLE_COMPILERS)
@pytest.mark.one_case
def test_install_with_an_unsuitable_compiler_falls_back_and_suggests_a_fix(tmp_path, kind):
    sources, site = copy_sources(tmp_path / "sources"), tmp_path / "site"
    compiler = mock_compiler(tmp_path, UNABLE_COMPILERS[kind])
    done = pip_install(sources, site, CXX=compiler)
    assert done.returncode == 0, done.stdout
    assert f"{compiler} cannot build the kernels" in done.stdout
    assert "installing without the native engine" in done.stdout
    assert "name it in CXX" in done.stdout
    used = run_python(USE.format(site=os.fspath(site)), site)
    assert used.returncode == 0, used.stderr
    assert used.stdout.split("\n")[0] == "reference [10.0, 31.0]"


def test_install_with_an_unsuitable_compiler_fails_if_the_native_engine_is_required(tmp_path):
    sources, site = copy_sources(tmp_path / "sources"), tmp_path / "site"
    compiler = mock_compiler(tmp_path, UNABLE_COMPILERS["no vector extensions"])
    done = pip_install(sources, site, "-Ccmake.define.GRADQUORUM_PYTHON=ON", CXX=compiler)
    assert done.returncode != 0, done.stdout
    assert "cannot build the kernels" in " ".join(done.stdout.split())  # CMake wraps the lines of an error.
    assert "probe.cpp" in done.stdout  # The compiler's error output is shown.
    assert not (site / "gradquorum").exists()


def test_install_with_msvc_skips_the_extension_and_suggests_mingw(tmp_path):
    clang = shutil.which("clang")
    if clang is None:
        pytest.skip("needs clang")
    compiler = tmp_path / "clang-cl"  # Under this name Clang stands in for Microsoft's compiler.
    compiler.symlink_to(clang)
    toolchain = tmp_path / "windows.cmake"
    toolchain.write_text(
        f'set(CMAKE_SYSTEM_NAME Windows)\nset(CMAKE_CXX_COMPILER "{compiler}")\n'
        # This machine has no linker or resource compiler for Windows.
        "set(CMAKE_CXX_COMPILER_FORCED TRUE)\n"
        # CMake reads a bare `false` as "no compiler", and then reconfigures forever.
        f'set(CMAKE_RC_COMPILER "{shutil.which("false")}")\n'
    )
    sources, site = copy_sources(tmp_path / "sources"), tmp_path / "site"
    done = pip_install(sources, site, f"-Ccmake.toolchain-file={toolchain}")
    assert done.returncode == 0, done.stdout
    assert "MSVC-like command-line" in done.stdout
    assert "cannot build the kernels" in done.stdout
    assert "Install MinGW-w64's g++" in done.stdout
    assert [file.name for file in (site / "gradquorum").glob("_native.*")] == ["_native.pyi"]
