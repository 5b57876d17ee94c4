"""The checkpoint file of a durable round. Every change is written to it before the client gets its reply."""

from __future__ import annotations

import asyncio
import contextlib
import os
import time
from collections.abc import Iterable, Mapping, Sequence
from concurrent.futures import Executor
from typing import Any

import numpy as np

from gradquorum.core.checkpoint.files import read_checkpoint, write_checkpoint
from gradquorum.core.checkpoint.state import encode
from gradquorum.core.errors import ClosedError, GradQuorumError, InvalidArgumentError, UnavailableError
from gradquorum.core.host.host import RoundHost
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
"""How long it may take to learn of a shard's death after a call to it has failed."""


class CheckpointFile:
    """The file of one round. A folder may hold those of many, and has to be the same one on all nodes.

    Guarded by ``_lock``: the claim and the file.
    """

    def __init__(self, folder: str, shared_name: str) -> None:
        try:
            os.makedirs(folder, mode=0o700, exist_ok=True)
        except OSError as error:
            raise InvalidArgumentError(f"folder: expected one that can be made: {error}") from error
        self._path = os.path.join(folder, checkpoint_name(folder, shared_name))
        self._lock_path = os.path.join(folder, file_name(shared_name, ".lock"))
        self.saves = SaveLog(shared_name)
        self.io_lock = asyncio.Lock()
        """Serializes saves and loads in the coordinator's event loop."""
        self._lock = new_lock()
        self._claim: int | None = None
        """Descriptor of a locked file beside it: names are free in each namespace, but a folder may serve several."""

    def load(self, seconds: float) -> tuple[dict[str, Any], list[TakeKey]] | None:
        """Return the state of the round and the takes that were delivered last, None if it was never saved.

        From here on the file is this coordinator's alone, until its process ends.

        Args:
            seconds: how long to wait for a predecessor that was killed to be gone.

        Raises:
            InvalidArgumentError: the file belongs to another job, or was not written by the Ray target.
        """
        if self._claim is None:
            self._claim = self._acquire_claim(seconds)
        if not os.path.lexists(self._path):
            return None
        state = read_checkpoint(self._path)
        if _DELIVERED not in state or state[_DELIVERED].nbytes % _RECORD.itemsize:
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
                remove_durably(self._path)
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self._lock_path)
            os.close(self._claim)
            self._claim = None

    def _acquire_claim(self, seconds: float) -> int:
        path, until = self._lock_path, monotonic() + seconds
        while True:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                is_locked = try_lock(descriptor)
            except OSError:  # a file system without locks
                return descriptor
            with contextlib.suppress(FileNotFoundError):  # its owner has removed it meanwhile
                if is_locked and is_same_file(descriptor, path):
                    return descriptor
            os.close(descriptor)
            if monotonic() >= until:
                raise InvalidArgumentError(
                    f"folder: another Ray job keeps a round of that name in {self._path}; give each job a folder of "
                    "its own, or the round another shared_name"
                )
            time.sleep(_RETRY_SECONDS)


class CheckpointWriter:
    """Saves one incarnation. Writes run one at a time, and each serves all calls that wait for one.

    When an incarnation ends, its `keeper` is closed and no further write begins. The next one reads the file after the
    last write. Snapshots are taken in the event loop, so changes made without an `await` between them are saved
    atomically. Only the coordinator's event loop calls this.
    """

    def __init__(
        self,
        checkpoint: CheckpointFile,
        threads: Executor,
        host: RoundHost,
        reducers: Sequence[Any],
        keeper: Handle,
        committed: CommittedState,
    ) -> None:
        self._checkpoint = checkpoint
        self._threads = threads
        self._spec = host.spec
        self._round = host.round
        self._reducers = reducers
        self._keeper = keeper
        self._committed = committed
        self.version = -1
        """The version of the round in the file."""

    async def save(self) -> bool:
        """Return True once the file has the round's current version, or a later one.

        Returns False if the incarnation ended first: the next one starts without the changes since `version`.

        Raises:
            UnavailableError: it could not be saved.
        """
        wanted = self._round.version
        try:
            async with self._checkpoint.io_lock:
                return self.version >= wanted or await self._write()
        except GradQuorumError as error:
            if not self._keeper.closed:
                await asyncio.sleep(_NOTICE_SECONDS)  # time to notice a dead shard, which closes the keeper
            if not self._keeper.closed:
                self._checkpoint.saves.failed(error)
                raise UnavailableError(f"{error}. The call took effect in memory only", outcome_known=False) from error
            return False

    async def wait_for_write(self) -> bool:
        """Wait for the writes under way; return False if the incarnation has ended, and changes may be lost."""
        async with self._checkpoint.io_lock:
            return not self._keeper.closed

    async def _write(self) -> bool:
        version = -1
        while version != self._round.version:  # applies that waited for memory change it from their threads
            if self._keeper.closed:
                return False
            version = self._round.version
            snapshot = self._round.snapshot(self._keeper)
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(self._threads, self._write_snapshot, snapshot, self._committed.delivered)
        self.version = version
        self._checkpoint.saves.succeeded()
        return True

    def _write_snapshot(self, snapshot: Snapshot, delivered: Sequence[TakeKey]) -> None:
        try:
            state = encode(snapshot, self._spec, self._reducers)
        except MemoryError as error:
            raise GradQuorumError("the round could not be saved: no memory") from error
        self._checkpoint.save(state, delivered)
