"""Where a round is kept that survives everybody: one file, written before those who changed it hear of it."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import threading
import time
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import quote

import numpy as np

from gradquorum.core.checkpoint.files import read_checkpoint, sync_folder, write_checkpoint
from gradquorum.core.errors import ClosedError, GradQuorumError, InvalidArgumentError
from gradquorum.core.system.clock import monotonic
from gradquorum.targets.ray.protocol.messages import TakeKey

_DELIVERED = "delivered"
_TOKEN_BYTES = 16
_RECORD = np.dtype([("session", f"V{_TOKEN_BYTES}"), ("number", "<i8")])
_RETRY_SECONDS = 0.1


class Disk:
    """The file of one round. A folder may hold those of many, and has to be the same one on all nodes.

    Guarded by ``_lock``: the claim and the file.
    """

    def __init__(self, folder: str, shared_name: str) -> None:
        try:
            os.makedirs(folder, mode=0o700, exist_ok=True)
        except OSError as error:
            raise InvalidArgumentError(f"folder: expected one that can be made: {error}") from error
        name = quote(shared_name, safe="", errors="surrogatepass")
        self._path, self._lock_path = (os.path.join(folder, name + suffix) for suffix in (".safetensors", ".lock"))
        self.turn = asyncio.Lock()
        """Held by who saves or loads, in the coordinator's event loop."""
        self._lock = threading.Lock()
        self._claim: int | None = None
        """Descriptor of a locked file beside it: names are free in each namespace, but a folder may serve several."""

    def load(self, seconds: float) -> tuple[dict[str, Any], list[TakeKey]] | None:
        """Return the state of the round and the takes that were delivered last, None if it was never saved.

        From here on the file is this coordinator's alone, until its process ends.

        Args:
            seconds: how long to wait for a predecessor that was killed to be gone.

        Raises:
            InvalidArgumentError: it is another one's, or no round of this target.
        """
        if self._claim is None:
            self._claim = self._claimed(seconds)
        if not os.path.lexists(self._path):
            return None
        state = read_checkpoint(self._path)
        if _DELIVERED not in state:
            raise InvalidArgumentError(f"{self._path}: expected a round that was kept on Ray; move the file away")
        records = state.pop(_DELIVERED).view(_RECORD)
        return state, [(bytes(record["session"]), int(record["number"])) for record in records]

    def save(self, state: Mapping[str, Any], delivered: Iterable[TakeKey]) -> None:
        """Save the state of the round and the takes that were delivered last.

        Raises:
            ClosedError: the round is over.
            GradQuorumError: it could not be written. The file is as it was.
        """
        records = np.array([(np.void(session), number) for session, number in delivered], _RECORD)
        with self._lock:
            if self._claim is None:
                raise ClosedError("the round has been closed")
            try:
                write_checkpoint(self._path, {**state, _DELIVERED: records.view(np.uint8)}, mode=0o600)
            except OSError as error:
                raise GradQuorumError(f"the round could not be saved: {error}") from error

    def remove(self) -> None:
        """Remove the file: the round is over."""
        with self._lock:
            if self._claim is None:  # it is another job's
                return
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._path)
                sync_folder(os.path.dirname(self._path))
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._lock_path)
            os.close(self._claim)
            self._claim = None

    def _claimed(self, seconds: float) -> int:
        path, until = self._lock_path, monotonic() + seconds
        while True:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                pass
            except OSError:  # a file system without locks
                return descriptor
            else:
                with contextlib.suppress(FileNotFoundError):  # removed meanwhile: the lock is on nothing
                    if os.path.samestat(os.fstat(descriptor), os.stat(path)):
                        return descriptor
            os.close(descriptor)
            if monotonic() >= until:
                raise InvalidArgumentError(
                    f"folder: another Ray job keeps a round of that name in {self._path}; give each job a folder of "
                    "its own, or the round another shared_name"
                )
            time.sleep(_RETRY_SECONDS)
