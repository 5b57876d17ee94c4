"""The environment with which this process started."""

from __future__ import annotations

import contextlib
import os


def initial_variable(name: str) -> str:
    """Return an environment variable as it was at startup. If that is unknown, return its current value, or ""."""
    with contextlib.suppress(OSError), open("/proc/self/environ", "rb") as file:
        for entry in file.read().split(b"\0"):
            key, _, value = os.fsdecode(entry).partition("=")
            if key == name:
                return value
    return os.environ.get(name, "")
