"""Pytest plugin that applies the list of a release to its tests. It is copied beside them, and so is the list.

    [[fails]]     `tests` that must fail, and the `reason`. One that passes fails the run, so the list stays true.
    [[not_run]]   `tests` that are left out, and the `reason`
    [tuning]      private constants with the values that they had, if tests have chosen their sizes by them

A test is named as pytest names it: a file, a function with all its cases, or one case.
"""

import sys
import tomllib

import pytest


def _listing(config):
    return tomllib.loads((config.rootpath / "known_failures.toml").read_text())


@pytest.fixture(autouse=True)
def old_tuning(pytestconfig, monkeypatch):
    if "torch" in sys.modules:
        for name, value in _listing(pytestconfig).get("tuning", {}).items():
            monkeypatch.setattr(name, value)


def _reasons(listing, kind):
    return {test: entry["reason"] for entry in listing.get(kind, []) for test in entry["tests"]}


def _reason_for(case, reasons):
    file, function = case.nodeid.partition("::")[0], case.nodeid.partition("[")[0]
    return reasons.get(case.nodeid) or reasons.get(function) or reasons.get(file)


def pytest_collection_modifyitems(config, items):
    listing = _listing(config)
    fails, not_run = _reasons(listing, "fails"), _reasons(listing, "not_run")
    for case in items:
        if reason := _reason_for(case, not_run):
            case.add_marker(pytest.mark.xfail(reason=reason, run=False))
        elif reason := _reason_for(case, fails):
            case.add_marker(pytest.mark.xfail(reason=reason, strict=True))
