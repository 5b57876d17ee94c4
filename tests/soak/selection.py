"""Pytest plugin that cuts a run of tests down to a part of the soak."""

import zlib

import pytest


def pytest_addoption(parser):
    parser.addoption("--share", default="1/1", metavar="K/N", help="run the K-th of N shares of the test files")
    parser.addoption("--beyond-ci", action="store_true", help="leave out the cases that CI runs in the same way")


def pytest_collection_modifyitems(config, items):
    number, num_shares = map(int, config.getoption("share").split("/"))
    if not 1 <= number <= num_shares:
        raise pytest.UsageError(f"there is no share {number} of {num_shares}")
    # A hash keeps each file in its share when other files are added, so a soak that resumes later misses none of them.
    kept = {case for case in items if zlib.crc32(case.nodeid.partition("::")[0].encode()) % num_shares == number - 1}
    if config.getoption("beyond_ci"):
        from tests.tiers import LONG, SOAK, assign_tiers  # pytest must be the first to import a plugin.

        tiers = assign_tiers(items)
        kept = {case for case in kept if tiers[case] in (LONG, SOAK) or "repeats" in case.fixturenames}
    config.hook.pytest_deselected(items=[case for case in items if case not in kept])
    items[:] = [case for case in items if case in kept]
