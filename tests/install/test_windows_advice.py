"""The install and `doctor` give Windows users the same, sufficient instructions for getting the native engine."""

import re
import sys
import tomllib

import pytest

from gradquorum.core.system import support
from tests.install.installing import ROOT
from tests.systems import pretending


def steps_of(advice):
    """Return the compiler, PATH and variable assignments that the advice mentions."""
    return re.findall(r"MinGW-w64's g\+\+|\bPATH\b|\b[A-Z_]+=[\w+]+", advice)


def test_install_and_doctor_give_the_same_advice_on_windows(monkeypatch):
    cmake = (ROOT / "CMakeLists.txt").read_text(encoding="utf-8")
    (remedy,) = re.findall(r'if\(WIN32\)\s+set\(remedy "(.+)"\)', cmake)
    monkeypatch.setattr(support, "sys", pretending.named("win32"))
    assert steps_of(remedy) == steps_of(support.how_to_compile()) == ["MinGW-w64's g++", "PATH", "CXX=g++"]


@pytest.mark.parametrize(("system", "arguments"), [("win32", ["-GNinja"]), ("darwin", []), ("linux", [])])
def test_build_chooses_ninja_on_windows_so_that_cxx_is_obeyed(system, arguments, monkeypatch):
    reading = pytest.importorskip("scikit_build_core.settings.skbuild_read_settings")
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    with monkeypatch.context() as patch:
        patch.setattr(sys, "platform", system)
        settings = reading.SettingsReader(project, {}, state="wheel").settings
    assert settings.cmake.args == arguments
