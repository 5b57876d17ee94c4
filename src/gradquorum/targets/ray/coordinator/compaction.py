"""Compacting the log of a coordinator's round, whose blocks are elsewhere."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from concurrent.futures import Executor
from typing import Any

from gradquorum.core.host.compaction import Compactor
from gradquorum.core.inputs.specs import RoundSpec
from gradquorum.core.rounds.round import Round
from gradquorum.targets.ray.coordinator.reducers import RemoteReducer, Shards, compacted

_logger = logging.getLogger("gradquorum")


class RemoteCompactor(Compactor):
    """Compacts in a thread: that waits for the shards."""

    def __init__(self, spec: RoundSpec, reducers: Sequence[RemoteReducer], shards: Shards, threads: Executor) -> None:
        super().__init__(spec, reducers)
        self._shards = shards
        self._threads = threads
        self._is_compacting = False
        """Set without a lock: at worst a second thread finds nothing to do."""

    def compact_large(self, round_: Round) -> None:
        if not self._is_compacting:
            self._is_compacting = True
            self._threads.submit(self._try_to_compact, round_)

    def _merged_logs(
        self, logs: Sequence[list[Any]], num_bytes: int, growth: float
    ) -> tuple[tuple[Any, ...] | None, int]:
        return compacted(self._shards, self._reducers, logs, num_bytes, growth)

    def _try_to_compact(self, round_: Round) -> None:
        try:
            self.compact(round_)
        except Exception as error:  # the log is as it was; if a shard has died, the round is about to be void
            _logger.info("a round was not compacted: %s", error)
            self._is_compacting = False
            return
        self._is_compacting = False
        self.look(round_)  # at what came after the last look
