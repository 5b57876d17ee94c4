"""`make test-latest` detects an outdated framework, and installs the same packages as the pinned tests."""

import sys
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.version import Version

from tests import latest

THIS_PYTHON = f"3.{sys.version_info.minor}"


@pytest.mark.parametrize(
    ("installed", "for_this_python", "for_the_next", "expected"),
    [
        ("2.10.0", "2.10.0", None, None),
        ("2.10.0+cpu", "2.10.0", "2.9.0", None),
        ("2.9.0", "2.10.0", None, "expected 2.10.0, got 2.9.0"),
        ("2.9.0", "2.9.0", "2.10.0", "expected 2.10.0, got 2.9.0"),
        ("2.9.0", None, None, "the index gave no version"),
    ],
)
def test_version_is_compared_with_the_index(installed, for_this_python, for_the_next, expected, monkeypatch):
    def ask_index(name, python):
        answer = for_this_python if python == THIS_PYTHON else for_the_next
        return answer and Version(answer)

    monkeypatch.setattr(latest, "ask_index", ask_index)
    fault = latest.find_fault("torch", installed)
    if expected is None:
        assert fault is None
    else:
        assert expected in fault


def test_latest_group_has_the_pinned_packages_without_version_pins():
    groups = tomllib.loads(Path(__file__).parents[1].joinpath("pyproject.toml").read_text("utf-8"))["dependency-groups"]

    def names(*chosen):
        return {Requirement(one).name for group in chosen for one in groups[group] if isinstance(one, str)}

    pinned = names("torch", "tensorflow", "ray", "frameworks", "tutorial", "models")
    # jax and tensorflow cover the first two. The cap on NumPy comes from the extra `keras`.
    assert pinned - names("latest", "test") == {"jaxlib", "tensorflow-cpu", "numpy"}
    assert not any(Requirement(one).specifier for one in groups["latest"])
