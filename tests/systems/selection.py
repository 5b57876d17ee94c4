"""Pytest plugin that leaves out what this system cannot run. On Linux it does nothing.

A test marked `linux` is skipped on other systems, and a test marked `posix` or `ray` is skipped on Windows. In any
other test, an `UnsupportedSystemError` is a failure.
"""

from pathlib import Path

import pytest

from gradquorum.core.system.support import is_linux, is_windows

TESTS = Path(__file__).parents[1]
LINUX_ONLY = [
    "pool",
    "targets",
    "torch/workers/pool",
    "cli/test_demo_processes.py",
    "cli/test_demo_ray.py",
    "cli/test_memory.py",
    "cli/test_serve.py",
    "cli/test_serve_checkpoints.py",
    "cli/test_top.py",
    "cli/test_top_ray.py",
    "tables/test_consistent_table.py",
    "tables/test_pickles.py",
    "tables/test_shared_table.py",
    # These test the project's own tools, and its build.
    "benchmarks",
    "fuzz",
    "typing",
    "install/test_dist.py",
    "install/test_install.py",
    "test_site.py",
]
"""The files and folders that other systems do not even import."""


def pytest_ignore_collect(collection_path):
    if not is_linux() and any(collection_path.is_relative_to(TESTS / path) for path in LINUX_ONLY):
        return True
    return None  # False would overrule --ignore.


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    if not is_linux() and (mark := item.get_closest_marker("linux")):
        pytest.skip(mark.kwargs.get("reason", "needs Linux"))
    if is_windows() and (mark := item.get_closest_marker("posix")):
        pytest.skip(mark.kwargs.get("reason", "needs fork, or signals or files that Windows lacks"))
    if is_windows() and item.get_closest_marker("ray"):
        pytest.skip("gradquorum does not support Ray on Windows")
