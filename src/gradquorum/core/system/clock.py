"""The clock by which everything here waits."""

from __future__ import annotations

import functools
import time

__all__ = ["monotonic"]

monotonic = functools.partial(time.monotonic)
"""`time.monotonic`, but not under that name: `freezegun` looks for it in all modules and stops it, and then no deadline
would ever pass."""
