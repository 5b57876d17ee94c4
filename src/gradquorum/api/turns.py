"""The turn of a worker: from its `begin` until it offers a gradient, it needs to read each parameter only once."""

from __future__ import annotations

import threading


class _Turn(threading.local):
    token: object | None = None
    """A new object for each turn of this thread, and None between two."""


turn = _Turn()
