"""An old test runs once if it uses only public names, whatever has become of the private ones."""

import pytest

from tests.released.old_tests.__main__ import RELEASES, prepare, record_of, summary
from tests.released.old_tests.selection import PRIVATE, REPEATED, SELECTED, STARTS_RAY, Release

RECORD = {"gradquorum": {"Server": {}, "removed": {}}}
FILES = {
    "src/gradquorum/__init__.py": "",
    "src/gradquorum/gone.py": "class Inner:\n    _state = 0",
    "examples/train.py": "print(1)",
    "README.md": "```python\nprint(1)\n```",
    "tests/script.py": "if __name__ == '__main__': import gradquorum.gone",
    "tests/support.py": "from gradquorum import Server, gone\ndef peek(): gone.Inner\ndef plain(): Server",
    "tests/conftest.py": """
import pytest
from tests.support import peek, plain

@pytest.fixture
def inner(): peek()

@pytest.fixture
def outer(): plain()

def pytest_runtest_setup(): peek()
""",
}
IMPORTS = "import gradquorum as gq\nfrom tests import support\nfrom tests.support import peek, plain\n"


def write(folder, tests, changes=None):
    for name, text in (FILES | {"tests/test_old.py": IMPORTS + tests} | (changes or {})).items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


@pytest.mark.parametrize(
    ("test", "verdict"),
    [
        ("(outer): plain(), support.plain()", SELECTED),
        ("(): gq.removed()", SELECTED),
        ("(): os._exit(0)", SELECTED),
        ("(): gq.gone.Inner", PRIVATE),
        ("(): gq.Server()._state", PRIVATE),
        ("(): getattr(gq, 'gone')", PRIVATE),
        ("(): read(gq.__file__)", PRIVATE),
        ("(): peek()", PRIVATE),
        ("(): support.peek()", PRIVATE),
        ("(inner): ...", PRIVATE),
        ("(): patch('gradquorum.gone.Inner')", PRIVATE),
        ("(): run('from gradquorum import Server, gone')", PRIVATE),
        ("(): run('script.py')", PRIVATE),
        ("(): run_module('script')", PRIVATE),
        ("(): Cluster(initialize_head=True)", STARTS_RAY),
    ],
)
def test_verdict_follows_helpers_fixtures_and_scripts(tmp_path, test, verdict):
    release = Release(write(tmp_path, f"def test_it{test}"), RECORD)
    assert release.select(set()) == {"tests/test_old.py::test_it": verdict}


@pytest.mark.parametrize(
    ("changes", "verdict"),
    [
        ({}, REPEATED),
        ({"tests/support.py": "def plain(): return 2"}, SELECTED),
        ({"examples/train.py": "print(2)"}, SELECTED),
        ({"README.md": "```python\nprint(2)\n```"}, SELECTED),
    ],
)
def test_renamed_test_is_repeated_unless_something_that_it_runs_differs(tmp_path, changes, verdict):
    seen, body = set(), "plain('train.py', 'README.md')"
    Release(write(tmp_path, f"def test_new(): 'New.'; {body}"), RECORD).select(seen)
    older = Release(write(tmp_path, f"def test_old(): 'Old.'; {body}", changes), RECORD)
    assert list(older.select(seen).values()) == [verdict]


@pytest.mark.parametrize("version", RELEASES)
def test_each_listed_release_has_a_record(version):
    assert "SparseConditionalAccumulator" in record_of(version)["gradquorum"]


OLD_TESTS = """
def test_public(outer): plain()
def test_same(outer): plain()
def test_private(inner): ...
def test_private_member(): type("Inner", (), {"__module__": "gradquorum.new"})().renamed
def test_removed_name(): gq.removed
def test_removed_member(): type("Server", (), {"__module__": "gradquorum.new"})().member
"""


@pytest.mark.slow
def test_only_removed_public_names_fail_in_a_prepared_release(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    verdicts = prepare(write(pytester.path, OLD_TESTS, {"tests/__init__.py": ""}), RECORD, "", set())
    assert summary("0.0.1", verdicts).splitlines() == [
        "0.0.1: 4 of 6 test functions are selected. Left out:",
        "      1 are identical to a newer test",
        "      1 use private names",
    ]
    result = pytester.runpytest_subprocess("-p", "harness", "tests/test_old.py", "tests/old_programs.py", timeout=100)
    result.assert_outcomes(passed=2, xfailed=1, failed=2)  # The example passes too.
    result.stdout.fnmatch_lines(["FAILED *test_removed_name*", "FAILED *test_removed_member*"])
