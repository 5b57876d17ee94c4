"""Tracks a worker's current *turn*, the period in which the worker computes one gradient.

A worker of `SyncReplicas` has a turn from its `begin` to its apply. A PyTorch replica fetches its dense
parameters once per turn, and reuses them until `turn.token` changes.
"""

from __future__ import annotations

import threading


class _Turn(threading.local):
    token: object | None = None
    """A unique object that identifies this thread's current turn, or None between turns."""


turn = _Turn()
