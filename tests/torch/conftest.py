import sys

import pytest


def pytest_runtest_setup():
    """Install `FewerModules`. With a fixture, `old_tests` would take each test here for a changed one."""
    pytest.importorskip("torch")
    from gradquorum.torch import patches
    from tests.torch.fewer_modules import FewerModules

    if patches.sys is sys:
        patches.sys = FewerModules()
