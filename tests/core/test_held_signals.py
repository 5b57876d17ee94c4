"""`HeldSignals` never blocks a signal permanently."""

import os
import signal

import pytest

from gradquorum.core.system.signals import HeldSignals
from tests.support import Call


def test_ctrl_c_still_works_after_an_interrupted_held_signals_exit(monkeypatch):
    def interrupted():
        raise TimeoutError

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(TimeoutError), HeldSignals() as held:
            held.hold()
            monkeypatch.setattr(held._exit, "close", interrupted)
        with pytest.raises(KeyboardInterrupt):
            signal.raise_signal(signal.SIGINT)
    finally:
        monkeypatch.undo()
        held._exit.close()
        signal.signal(signal.SIGINT, before)


@pytest.mark.posix
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_child_that_another_thread_forks_meanwhile_runs_its_handlers():
    def fork_and_signal():
        if child := os.fork():
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        signal.raise_signal(signal.SIGTERM)
        os._exit(0)

    before = signal.signal(signal.SIGTERM, lambda number, frame: os._exit(7))
    try:
        with HeldSignals() as held:
            held.hold()
            assert Call(fork_and_signal).result() == 7
    finally:
        signal.signal(signal.SIGTERM, before)
