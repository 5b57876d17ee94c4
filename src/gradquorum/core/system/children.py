"""Standing in for a child process: it gets our signals, and we end as it did."""

from __future__ import annotations

import os
import signal

from gradquorum.core.system.limits import forbid_core_dumps
from gradquorum.core.system.support import is_windows


def wait_for(command: list[str], environment: dict[str, str]) -> int:
    """Run a program, pass signals on to it, and return its status, which is negative if a signal has ended it."""
    import subprocess

    child: subprocess.Popen[bytes] | None = None
    early_signals = []

    def pass_on(number: int, frame: object) -> None:
        if child is None:
            early_signals.append(number)
        elif not _is_from_keyboard(number):
            child.send_signal(number)

    for name in ("SIGINT", "SIGQUIT", "SIGBREAK", "SIGTERM", "SIGHUP", "SIGUSR1", "SIGUSR2"):
        # A signal that is ignored, as under nohup, must stay so for the child.
        if hasattr(signal, name) and signal.getsignal(signal.Signals[name]) != signal.SIG_IGN:
            signal.signal(signal.Signals[name], pass_on)
    child = subprocess.Popen(command, env=environment, close_fds=False)
    for number in early_signals:
        os.kill(child.pid, number)
    return child.wait()


def _is_from_keyboard(number: int) -> bool:
    """Tell whether a signal seems to come from the terminal, which has sent it to the child as well."""
    if is_windows():
        return True
    if number not in (signal.SIGINT, signal.SIGQUIT):
        return False
    try:
        with open(os.ctermid(), "rb", buffering=0) as terminal:
            return os.tcgetpgrp(terminal.fileno()) == os.getpgrp()
    except OSError:
        return False


def end_like(status: int) -> int:
    """Die of the signal that has ended the program. If none has, return the status to exit with."""
    if is_windows():  # The status of a crash has its highest bit set, and `sys.exit` takes a signed number.
        return status - (1 << 32) if status >= 1 << 31 else status
    if status >= 0:
        return status
    number = -status
    forbid_core_dumps()  # Our core dump would replace the program's.
    if number != signal.SIGKILL:
        signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
    return 128 + number  # The first process of a container survives its own signals.
