"""The CPU time of this process and its descendants."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterable
from pathlib import Path


def family() -> list[int]:
    """Return the ids of this process and its descendants."""
    children: dict[int, list[int]] = {}
    for path in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            parent = int((path / "stat").read_text().rpartition(")")[2].split()[1])
            children.setdefault(parent, []).append(int(path.name))
    found, pending = [], [os.getpid()]
    while pending:
        found.append(pending.pop())
        pending += children.get(found[-1], [])
    return found


def cpu_seconds(processes: Iterable[int]) -> dict[int, float]:
    """Return the CPU time so far of each process that is still alive."""
    seconds = {}
    for process in processes:
        with contextlib.suppress(OSError):
            seconds[process] = time.clock_gettime(~process << 3 | 2)  # This is Linux's `clock_getcpuclockid`.
    return seconds


def spent_since(before: dict[int, float]) -> float:
    """Return the total CPU time since a call of `cpu_seconds`."""
    return sum(seconds - before[process] for process, seconds in cpu_seconds(before).items())
