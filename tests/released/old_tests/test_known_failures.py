"""The tests of a release are excused for listed failures and for reworded messages, and for nothing else."""

import pytest

from tests.released.old_tests import known_failures

OLD_TESTS = """
import pytest

@pytest.mark.parametrize("n", [1, 2])
def test_broken(n):
    assert False

def test_broken_no_more(): ...
"""


@pytest.mark.parametrize(
    ("kind", "listed", "outcomes"),
    [
        ("fails", "test_old.py::test_broken", {"xfailed": 2, "passed": 1}),
        ("fails", "test_old.py::test_broken[1]", {"xfailed": 1, "failed": 1, "passed": 1}),
        ("fails", "test_old.py::test_broken_no_more", {"failed": 3}),
        ("reworded", "test_old.py", {"xfailed": 2, "xpassed": 1}),
        ("not_run", "test_old.py", {"xfailed": 3}),
    ],
)
def test_exactly_the_listed_tests_must_fail(pytester, monkeypatch, kind, listed, outcomes):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(test_old=OLD_TESTS)
    pytester.makefile(".toml", known_failures=f'[[{kind}]]\nreason = "A private name."\ntests = ["{listed}"]')
    pytester.runpytest_inprocess(plugins=[known_failures]).assert_outcomes(**outcomes)


REWORDED_TESTS = """
import warnings
import pytest

@pytest.mark.parametrize("expected", [ValueError, KeyError])
def test_error(expected):
    with pytest.raises(expected, match="old wording"):
        raise ValueError("new wording")

@pytest.mark.parametrize("expected", [UserWarning, FutureWarning])
def test_warning(expected):
    with pytest.warns(expected, match="old wording"):
        warnings.warn("new wording")
"""


def test_wording_of_errors_and_warnings_is_ignored_but_their_types_are_checked(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makepyfile(test_old=REWORDED_TESTS)
    pytester.makefile(".toml", known_failures="")
    result = pytester.runpytest_inprocess("-v", plugins=[known_failures])
    result.assert_outcomes(passed=2, failed=2)
    result.stdout.fnmatch_lines(["*test_error?ValueError? PASSED*", "*test_warning?UserWarning? PASSED*"])
