"""How the round of one incarnation gets into its file: one write at a time, each for all who wait for one."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from concurrent.futures import Executor
from typing import Any

from gradquorum.core.checkpoint.state import encode
from gradquorum.core.errors import GradQuorumError, UnavailableError
from gradquorum.core.host.host import RoundHost
from gradquorum.core.rounds.records import Snapshot
from gradquorum.core.rounds.waiters import Handle
from gradquorum.targets.ray.coordinator.checkpoints import Disk
from gradquorum.targets.ray.coordinator.committed import Ground
from gradquorum.targets.ray.protocol.messages import TakeKey

_NOTICE_SECONDS = 2.0
"""How long after a call to a shard has failed we may hear that it has died."""


class Saving:
    """Saves one incarnation, and knows with what of it the next one begins.

    When an incarnation ends, its `keeper` is closed: no other write of it begins. The next one reads the file after the
    last write. Snapshots are taken in the event loop, so what that does in one go is in the file as a whole or not at
    all. Only the event loop of the coordinator calls this.
    """

    def __init__(
        self,
        disk: Disk,
        threads: Executor,
        host: RoundHost,
        reducers: Sequence[Any],
        keeper: Handle,
        ground: Ground,
    ) -> None:
        self._disk = disk
        self._threads = threads
        self._spec = host.spec
        self._round = host.round
        self._reducers = reducers
        self._keeper = keeper
        self._ground = ground
        self.version = -1
        """That of the round in the file."""

    async def save(self) -> bool:
        """Have the round as it is now, or later, in the file; then return True.

        False if the incarnation ended before that: the next one begins without what has changed since `version`.

        Raises:
            UnavailableError: it could not be saved.
        """
        wanted = self._round.version
        try:
            async with self._disk.turn:
                return self.version >= wanted or await self._write()
        except GradQuorumError as error:
            if not self._keeper.closed:
                await asyncio.sleep(_NOTICE_SECONDS)  # if a shard has died, we are about to hear of it
            if not self._keeper.closed:
                raise UnavailableError(f"{error}. The call took effect in memory only", outcome_known=False) from error
            return False

    async def settle(self) -> bool:
        """Wait until it is known what becomes of the changes until now; False if some may be forgotten."""
        async with self._disk.turn:
            return not self._keeper.closed

    async def _write(self) -> bool:
        version = -1
        while version != self._round.version:  # threads that wait for room change it, too
            if self._keeper.closed:
                return False
            version = self._round.version
            snapshot = self._round.snapshot(self._keeper)
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(self._threads, self._write_snapshot, snapshot, self._ground.delivered)
        self.version = version
        return True

    def _write_snapshot(self, snapshot: Snapshot, delivered: Sequence[TakeKey]) -> None:
        try:
            state = encode(snapshot, self._spec, self._reducers)
        except MemoryError as error:
            raise GradQuorumError("the round could not be saved: no memory") from error
        self._disk.save(state, delivered)
