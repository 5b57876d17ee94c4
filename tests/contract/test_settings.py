"""Process-wide settings made by the program or by other libraries do not affect gradquorum."""

import sys
import time

import pytest

import gradquorum as gq
from tests.support import TARGETS


@pytest.fixture
def stopped_clock(monkeypatch):
    """Freeze `time.monotonic` as `freezegun` does: in `time`, and in each module that imported the function."""
    real, now = time.monotonic, time.monotonic()
    modules = [module for name, module in sys.modules.items() if name.partition(".")[0] in ("time", "gradquorum")]
    for module in modules:
        for name in [name for name, value in vars(module).items() if value is real]:
            monkeypatch.setattr(module, name, lambda: now)


@pytest.mark.parametrize("target", [name for name in TARGETS if name != "ray"], indirect=True)
@pytest.mark.parametrize("wait", ["take_grad", "submit_take", "wait_published"])
def test_timeout_expires_when_the_clock_is_frozen(acc, run_thread, stopped_clock, wait):
    call = run_thread(getattr(acc, wait), 1, timeout=0.05)
    with pytest.raises(gq.DeadlineExceededError):
        call.result() if wait != "submit_take" else call.result().result(60)
