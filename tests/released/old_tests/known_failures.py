"""Pytest plugin that applies a release's list of known failures to its tests. Both files are copied beside the tests.

    [[fails]]     `tests` that must fail, and the `reason`. If one passes, the run fails, so the list stays accurate.
    [[not_run]]   `tests` that are left out, and the `reason`
    [[reworded]]  `tests` that compare reworded text, and the `reason`. They may fail an assertion, but not raise.

A test is named as pytest names it: a file, a function with all its cases, or one case.

The wording of messages is not part of the compatibility promise. So `pytest.raises` and `pytest.warns` ignore `match`
here, and check only the type.
"""

import tomllib

import pytest


def _listing(config):
    return tomllib.loads((config.rootpath / "known_failures.toml").read_text())


def _without_match(check):
    def check_type(*arguments, match=None, **options):
        return check(*arguments, **options)

    return check_type


@pytest.fixture(autouse=True)
def any_wording(monkeypatch):
    monkeypatch.setattr(pytest, "raises", _without_match(pytest.raises))
    monkeypatch.setattr(pytest, "warns", _without_match(pytest.warns))


def _reasons(listing, kind):
    return {test: entry["reason"] for entry in listing.get(kind, []) for test in entry["tests"]}


def _reason_for(case, reasons):
    file, function = case.nodeid.partition("::")[0], case.nodeid.partition("[")[0]
    return reasons.get(case.nodeid) or reasons.get(function) or reasons.get(file)


def pytest_collection_modifyitems(config, items):
    listing = _listing(config)
    fails, not_run, reworded = (_reasons(listing, kind) for kind in ("fails", "not_run", "reworded"))
    for case in items:
        if reason := _reason_for(case, not_run):
            case.add_marker(pytest.mark.xfail(reason=reason, run=False))
        elif reason := _reason_for(case, fails):
            case.add_marker(pytest.mark.xfail(reason=reason, strict=True))
        elif reason := _reason_for(case, reworded):
            case.add_marker(pytest.mark.xfail(reason=reason, raises=AssertionError, strict=False))
