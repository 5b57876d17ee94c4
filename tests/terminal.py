"""A training run in which one of four workers is slow, and `gradquorum top` watching it in a pseudo-terminal."""

import contextlib
import os
import pty
import re
import select
import signal
import subprocess
import sys
import termios
import time

import gradquorum as gq
from tests.support import TIMEOUT, Call, wait_until

SLOW = "w2"
_PAUSES = {"w0": 0.02, "w1": 0.02, SLOW: 0.3, "w3": 0.02}
_NAMES_THE_SLOW_ONE = re.compile(rf"slowest worker: {SLOW} .*\nworker .*\n{SLOW} +\d+ +[1-9]".encode())
_FIRST_HEADING = b"\x1b[1mname"


@contextlib.contextmanager
def training(acc):
    """Run four worker threads, and a chief thread that takes three gradients per step."""

    def work(name):
        with contextlib.suppress(gq.ClosedError, gq.CancelledError):
            worker = acc.worker(name)
            while True:
                step = worker.begin()
                time.sleep(_PAUSES[name])
                worker.apply_grad([0], [[1.0]])
                acc.wait_published(step + 1)

    def lead():
        with contextlib.suppress(gq.ClosedError):
            for _ in acc.rounds(3):
                pass

    calls = [Call(lead), *[Call(work, name) for name in _PAUSES]]
    try:
        wait_until(lambda: acc.num_workers == 4, "the workers")
        yield
    finally:
        acc.close(for_all=True)
        for call in calls:
            call.result()


def check_report(acc, path):
    """Check that the report names the slow worker, and shows a dropped gradient in its lane."""
    acc.save_report(path)
    page = path.read_text()
    assert f"<h1>Worker {SLOW} is the slowest</h1>" in page
    assert 'class="dropped"' in re.search(rf'slowest"[^>]*>{SLOW}</text>(.*?)>w3</text>', page, re.DOTALL)[1]


def watch(address, **environment):
    """Run `top` in a terminal until it names the slow worker, and return the number of screens that it drew.

    A duration would mostly measure how long this machine takes to start Python and import Ray.
    """
    ours, theirs = pty.openpty()
    termios.tcsetwinsize(theirs, (24, 80))
    start, screen = time.monotonic(), b""
    process = subprocess.Popen(
        [sys.executable, "-m", "gradquorum", "top", "--address", address],
        stdin=theirs,
        stdout=theirs,
        stderr=theirs,
        env={**os.environ, "TERM": "xterm", **environment},
    )
    os.close(theirs)
    try:
        while not (found := _NAMES_THE_SLOW_ONE.search(screen)):
            assert time.monotonic() < start + TIMEOUT, screen.decode()
            if select.select([ours], [], [], 1)[0]:
                try:
                    screen += os.read(ours, 1 << 16)
                except OSError:
                    raise AssertionError(f"top has ended: {screen.decode()}") from None
        assert b"\x1b[?25l" in screen  # The cursor is hidden, so this is the live view.
        process.send_signal(signal.SIGINT)
        assert process.wait(TIMEOUT) == 130
        return screen[: found.start()].count(_FIRST_HEADING)
    finally:
        process.kill()
        process.wait()
        os.close(ours)
