"""`HeldSignals` never blocks a signal permanently."""

import signal

import pytest

from gradquorum.core.system.signals import HeldSignals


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
