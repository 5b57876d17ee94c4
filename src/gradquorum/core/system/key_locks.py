"""One lock for each of many keys."""

from __future__ import annotations

import threading
from typing import Any
from weakref import WeakValueDictionary

__all__ = ["KeyLocks"]


class KeyLocks:
    """A reentrant lock for each key, `locks[key]`, which exists as long as somebody has it.

    So that what takes long for one key, such as a connection to a server that hangs, holds up nobody with another.
    """

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._locks: WeakValueDictionary[str, Any] = WeakValueDictionary()

    def __getitem__(self, key: str) -> Any:
        with self._lock:
            return self._locks.setdefault(key, threading.RLock())
