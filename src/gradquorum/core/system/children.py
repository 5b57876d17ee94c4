"""Running a child process transparently: signals are forwarded to it, and this process exits the way it did.

A signal that was sent to the whole process group, such as Ctrl-C, has already reached the child and must not be
forwarded. A helper process, the *observer*, detects such signals.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Callable, Iterator

from gradquorum.core.system.limits import forbid_core_dumps
from gradquorum.core.system.support import is_windows

_FORWARDED = "SIGINT SIGQUIT SIGBREAK SIGTERM SIGHUP SIGUSR1 SIGUSR2 SIGALRM SIGABRT SIGWINCH"
_SIGNAL_POLL_SECONDS = 0.5

_OBSERVER = """
import os, signal
while question := os.read(0, 1):
    if question[0] in signal.sigpending():
        signal.sigwait(question)
        question = bytes(1)
    os.write(1, question)
"""
"""The observer's program. It echoes each signal number that it reads, but replies 0 if it got that signal too."""


def wait_for(command: list[str], environment: dict[str, str]) -> int:
    """Run a program, forward signals to it, and return its exit status, which is negative if a signal killed it."""
    import subprocess

    child: subprocess.Popen[bytes] | None = None
    early_signals = []

    def forward(number: int, frame: object) -> None:
        if child is None:
            early_signals.append(number)
        elif child.returncode is None and not is_windows():  # A Windows console signals all its processes itself.
            missed = unless_sent_to_group(number)
            with contextlib.suppress(ProcessLookupError):
                if os.getpgid(child.pid) != os.getpgrp():
                    missed = number
                if missed:
                    child.send_signal(missed)

    numbers = [signal.Signals[name] for name in _FORWARDED.split() if hasattr(signal, name)]
    # An ignored signal, as under nohup, must stay ignored in the child.
    numbers = [number for number in numbers if signal.getsignal(number) != signal.SIG_IGN]
    for number in numbers:
        signal.signal(number, forward)
    with _observer(numbers) as unless_sent_to_group:
        child = subprocess.Popen(command, env=environment, close_fds=False)
        for early in early_signals:
            unless_sent_to_group(early)  # This clears the signal in the observer.
            os.kill(child.pid, early)
        # A signal that arrives just before CPython blocks does not interrupt the wait, so wake up periodically.
        while True:
            with contextlib.suppress(subprocess.TimeoutExpired):
                return child.wait(_SIGNAL_POLL_SECONDS)


@contextlib.contextmanager
def _observer(numbers: list[signal.Signals]) -> Iterator[Callable[[int], int]]:
    """Yield a function that takes a signal number and returns it, or returns 0 if the whole group got the signal.

    A signal does not say whether it was sent to a process or to its group. So we start an idle observer process in
    our group, which blocks the signals in `numbers`. If a signal is pending in the observer, the whole group got it.

    Signal handlers query the observer over a pipe. Nested handlers can read each other's replies. So a reply is not a
    flag, but the number of the signal to forward.
    """
    import subprocess

    if is_windows():
        yield lambda number: number
        return

    def ask(number: int) -> int:
        assert observer.stdin and observer.stdout
        with contextlib.suppress(BrokenPipeError):
            observer.stdin.write(bytes([number]))
            if answer := observer.stdout.read(1):
                return answer[0]
        return number  # The observer has been killed.

    mask = signal.pthread_sigmask(signal.SIG_BLOCK, numbers)  # The observer inherits the mask.
    try:
        command = [sys.executable, "-I", "-S", "-c", _OBSERVER]
        observer = subprocess.Popen(
            command, 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
        )
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
    with observer:
        try:
            yield ask
        finally:
            observer.kill()


def propagate_exit(status: int) -> int:
    """Kill this process with the signal that killed the child. If there was no signal, return the exit status."""
    if is_windows():  # The status of a crash has its highest bit set, and `sys.exit` takes a signed number.
        return status - (1 << 32) if status >= 1 << 31 else status
    if status >= 0:
        return status
    number = -status
    forbid_core_dumps()  # Our core dump would overwrite the child's.
    if number != signal.SIGKILL:
        signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
    return 128 + number  # This is reached if we are a container's PID 1, which survives its own signals.
