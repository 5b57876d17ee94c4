"""`make demo` reports its progress while it compiles, and a failed build shows its errors."""

import importlib.util
import os
import shutil
import subprocess
import sys

import pytest

from tests.interpreters import ROOT
from tests.support import TIMEOUT

pytestmark = pytest.mark.linux

BUILD = """
print("Collecting numpy")
print("WARNING: the index is slow")
print("  -- gradquorum: a notice from CMake")
print("  [0/2] Re-checking globbed directories...")
print("  [1/9] Building CXX object core.cpp.o")
print("  [2/9] Building CXX object dense.cpp.o", flush=True)
"""


@pytest.fixture
def progress():
    spec = importlib.util.spec_from_file_location("progress", ROOT / "make" / "progress.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_progress_appears_while_the_build_runs(progress, tmp_path):
    seen = tmp_path / "seen"
    wait = f"""
import os, time
deadline = time.monotonic() + {TIMEOUT}
while not os.path.exists({str(seen)!r}):
    assert time.monotonic() < deadline
    time.sleep(0.01)
"""

    def watch(line, **options):
        if line.startswith("make: compiling the C++ core, 2 of 9 steps done") and options["flush"]:
            seen.touch()

    progress.INTERVAL_SECONDS = 0.01
    progress.print = watch
    assert progress.run([sys.executable, "-c", BUILD + wait]) == 0


def test_successful_build_shows_only_its_warnings(progress, capsys):
    assert progress.run([sys.executable, "-c", BUILD]) == 0
    assert capsys.readouterr().err == "WARNING: the index is slow\n  -- gradquorum: a notice from CMake\n"


def test_failed_build_shows_all_output_and_keeps_its_status(progress, capsys):
    fail = "import os; os.write(2, b'dense.cpp:7: error: \\xff'); os._exit(3)"
    assert progress.run([sys.executable, "-c", BUILD + fail]) == 3
    errors = capsys.readouterr().err
    assert "Collecting numpy" in errors
    assert "dense.cpp:7: error" in errors


@pytest.mark.parametrize(("target", "is_shown"), [("demo", True), ("test-core", False)])
def test_only_a_first_command_shows_progress(target, is_shown):
    if not shutil.which("make"):
        pytest.skip("make is not installed")
    command = ["make", "--dry-run", "--always-make", target]
    environment = {**os.environ, "MAKEFLAGS": ""}
    done = subprocess.run(
        command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=TIMEOUT, check=True
    )
    assert ("make/progress.py" in done.stdout) is is_shown
