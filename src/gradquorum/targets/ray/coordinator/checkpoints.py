"""The checkpoint file of an accumulator with ``durability="checkpoint"``.

When a call changes the accumulator, the coordinator saves the file before it replies. When an actor dies, the
accumulator restarts from the file.

The file lists the latest delivered takes, so that a client can safely repeat an acknowledgment after a restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Executor
from typing import Any

import numpy as np

from gradquorum.core.accumulator.core import AccumulatorCore
from gradquorum.core.checkpoint.files import read_checkpoint, write_checkpoint
from gradquorum.core.checkpoint.state import encode
from gradquorum.core.errors import ClosedError, GradQuorumError, InvalidArgumentError, UnavailableError
from gradquorum.core.rounds.records import Snapshot
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.file_locks import try_lock
from gradquorum.core.system.locks import new_lock
from gradquorum.targets.checkpoint_folder import checkpoint_name, file_name, is_same_file, remove_durably
from gradquorum.targets.ray.coordinator.committed import CommittedState
from gradquorum.targets.ray.protocol.messages import TakeKey
from gradquorum.targets.status import SaveLog

_DELIVERED = "delivered"
_TOKEN_BYTES = 16
_RECORD = np.dtype([("session", f"V{_TOKEN_BYTES}"), ("number", "<i8")])
_RETRY_SECONDS = 0.1
_NOTICE_SECONDS = 2.0
"""How long it may take to detect a shard's death after a call to the shard has failed."""


class CheckpointFile:
    """The checkpoint file of one accumulator. Its folder may hold many such files, and must be shared by all nodes.

    Guarded by ``_lock``: ``_lock_descriptor`` and the file.
    """

    def __init__(self, folder: str, shared_name: str) -> None:
        try:
            os.makedirs(folder, mode=0o700, exist_ok=True)
        except OSError as error:
            raise InvalidArgumentError(f"folder: the directory cannot be created: {error}") from error
        self._path = os.path.join(folder, checkpoint_name(folder, shared_name))
        self._lock_path = os.path.join(folder, file_name(shared_name, ".lock"))
        self.saves = SaveLog(shared_name)
        self.io_lock = asyncio.Lock()
        """The lock that serializes saves and loads in the coordinator's event loop."""
        self._lock = new_lock()
        self._lock_descriptor: int | None = None
        """The descriptor of the lock file, which stops a job in another Ray namespace from using the same file."""

    def load(self, seconds: float) -> tuple[dict[str, Any], list[TakeKey]] | None:
        """Return the saved state and the most recently delivered takes, or None if nothing was ever saved.

        This also locks the file for the coordinator's exclusive use, until the coordinator's process ends.

        Args:
            seconds: how long to wait for the file lock, which a killed coordinator may still hold.

        Raises:
            InvalidArgumentError: the file belongs to another job, or is not from an accumulator on Ray.
        """
        if self._lock_descriptor is None:
            self._lock_descriptor = self._acquire_file_lock(seconds)
        if not os.path.lexists(self._path):
            return None
        state = read_checkpoint(self._path)
        if _DELIVERED not in state or state[_DELIVERED].nbytes % _RECORD.itemsize:
            raise InvalidArgumentError(f"{self._path} is not a checkpoint of the Ray target; move the file elsewhere")
        records = state.pop(_DELIVERED).view(_RECORD)
        return state, [(bytes(record["session"]), int(record["number"])) for record in records]

    def save(self, state: Mapping[str, Any], delivered: Iterable[TakeKey]) -> None:
        """Save the accumulator's state and the most recently delivered takes.

        Raises:
            ClosedError: the accumulator is closed.
            GradQuorumError: the write failed. The file is unchanged.
        """
        records = np.array([(np.void(session), number) for session, number in delivered], _RECORD)
        with self._lock:
            if self._lock_descriptor is None:
                raise ClosedError("the accumulator has been closed")
            try:
                write_checkpoint(self._path, {**state, _DELIVERED: records.view(np.uint8)}, mode=0o600)
            except OSError as error:
                raise GradQuorumError(f"the accumulator could not be saved: {error}") from error

    def remove(self) -> None:
        """Remove the file of a closed accumulator."""
        with self._lock:
            if self._lock_descriptor is None:  # The file belongs to another job.
                return
            with contextlib.suppress(FileNotFoundError):
                remove_durably(self._path)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._lock_path)
            os.close(self._lock_descriptor)
            self._lock_descriptor = None

    def _acquire_file_lock(self, seconds: float) -> int:
        """Lock the lock file, and return its descriptor. Raise if it is still locked after `seconds`."""
        path, until = self._lock_path, monotonic() + seconds
        while True:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                is_locked = try_lock(descriptor)
            except OSError:  # The file system does not support locks.
                return descriptor
            with contextlib.suppress(FileNotFoundError):  # The previous owner may have just removed the file.
                if is_locked and is_same_file(descriptor, path):
                    return descriptor
            os.close(descriptor)
            if monotonic() >= until:
                raise InvalidArgumentError(
                    f"folder: another Ray job is saving an accumulator with that name to {self._path}; use a separate "
                    "folder for each job, or another shared_name"
                )
            time.sleep(_RETRY_SECONDS)


class CheckpointWriter:
    """The checkpoint writer for one incarnation. Writes run one at a time, and one write can serve many `save` calls.

    `own_handle` is the coordinator's handle to the accumulator, and is closed when the incarnation ends. No write
    starts after that, and the next incarnation reads the file only after the last write has finished.

    Only the coordinator's event loop calls this class. Snapshots are taken in that loop, so changes with no `await`
    between them are saved atomically.
    """

    def __init__(
        self,
        checkpoint: CheckpointFile,
        threads: Executor,
        core: AccumulatorCore,
        reducers: Sequence[Any],
        own_handle: Handle,
        committed: CommittedState,
    ) -> None:
        self._checkpoint = checkpoint
        self._threads = threads
        self._spec = core.spec
        self._state = core.state
        self._reducers = reducers
        self._own_handle = own_handle
        self._committed = committed
        self.version = -1
        """The version of the accumulator that the file holds. The version increases with every change."""

    async def save(self) -> bool:
        """Return True once the file holds the accumulator's current version or a later one.

        Return False if the incarnation ends first. The next incarnation then lacks the changes since `self.version`.

        Raises:
            UnavailableError: the save failed.
        """
        wanted = self._state.version
        try:
            async with self._checkpoint.io_lock:
                return self.version >= wanted or await self._write()
        except GradQuorumError as error:
            if not self._own_handle.closed:
                # If a shard has died, the incarnation ends during this wait, and we return False instead of raising.
                await asyncio.sleep(_NOTICE_SECONDS)
            if not self._own_handle.closed:
                self._checkpoint.saves.failed(error)
                raise UnavailableError(f"{error}. The call took effect in memory only", outcome_known=False) from error
            return False

    async def wait_for_write(self) -> bool:
        """Wait for writes in progress. Return False if the incarnation has ended and may have lost changes."""
        async with self._checkpoint.io_lock:
            return not self._own_handle.closed

    async def _write(self) -> bool:
        version = -1
        # Gradients that had to wait for free memory are added by another thread. So the version can change while the
        # snapshot is taken. Retry in that case.
        while version != self._state.version:
            if self._own_handle.closed:
                return False
            version = self._state.version
            snapshot = self._state.snapshot(self._own_handle)
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(self._threads, self._write_snapshot, snapshot, self._committed.delivered)
        self.version = version
        self._checkpoint.saves.succeeded()
        return True

    def _write_snapshot(self, snapshot: Snapshot, delivered: Sequence[TakeKey]) -> None:
        try:
            state = encode(snapshot, self._spec, self._reducers)
        except MemoryError as error:
            raise GradQuorumError("the accumulator could not be saved: out of memory") from error
        self._checkpoint.save(state, delivered)
