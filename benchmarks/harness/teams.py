"""Starts the ranks of each variant, and runs their turns. This module does not import PyTorch."""

from __future__ import annotations

import contextlib
import importlib
import tempfile
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection, wait
from typing import Any, Protocol

from benchmarks.harness import tuning
from benchmarks.harness.variants import UNMODIFIED

_NUM_WARM_UP_STEPS = 2
"""The first step allocates the optimizer's state, and DDP rebuilds its buckets in the second."""


class TeamCase(Protocol):
    """What a team trains.

    Attributes:
        ranks_module: the module whose `fork(case, variant, num_ranks, store)` starts the ranks and returns a connection
            to each. It imports PyTorch, so only the parents of the ranks import it.
    """

    ranks_module: str


class Team:
    """The processes of one variant. They use no CPU between their turns."""

    def __init__(self, connections: list[Connection]) -> None:
        self._connections = connections

    def begin_turn(self, num_steps: int) -> None:
        for connection in self._connections:
            connection.send(num_steps)

    def answers(self) -> list[dict[str, Any]]:
        """Wait for the measurements of all ranks. Raise `EOFError` as soon as a rank dies."""
        answers, pending = [], set(self._connections)
        while pending:
            for connection in wait(pending):
                answers.append(connection.recv())
                pending.remove(connection)
        return answers

    def end_turn(self) -> dict[str, Any]:
        """Return the measurements of the slowest rank."""
        return max(self.answers(), key=lambda answer: answer["seconds"])

    def turn(self, num_steps: int) -> dict[str, Any]:
        self.begin_turn(num_steps)
        return self.end_turn()

    def finish(self) -> None:
        """Tell the ranks to exit, and wait for them."""
        for connection in self._connections:
            with contextlib.suppress(ConnectionError):  # The rank may have died.
                connection.send(0)
        for connection in self._connections:
            with connection:
                wait([connection])


def _fork(case: TeamCase, variant: str, num_ranks: int, store: str) -> list[Connection]:
    return importlib.import_module(case.ranks_module).fork(case, variant, num_ranks, store)


class Launcher(contextlib.ExitStack):
    """The parent processes that fork the ranks. If `tunes` is set, all variants but the unmodified one are tuned."""

    def __init__(self, *, tunes: bool = True) -> None:
        super().__init__()
        self._plain = self._tuned = self.enter_context(tuning.process(is_tuned=False))
        if tunes:
            self._tuned = self.enter_context(tuning.process(is_tuned=True))
            self._tuned.submit(tuning.flush_subnormals).result()

    @contextlib.contextmanager
    def started(self, case: TeamCase, variants: Sequence[str], num_ranks: int) -> Iterator[dict[str, Team]]:
        """Start the ranks of each variant, and warm them up."""
        with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
            forks = {}
            for variant in variants:
                parent = self._plain if variant == UNMODIFIED else self._tuned
                forks[variant] = parent.submit(_fork, case, variant, num_ranks, f"{folder}/{variant}")
            teams = {variant: Team(fork.result()) for variant, fork in forks.items()}
            for team in teams.values():
                stack.callback(team.finish)
                team.begin_turn(_NUM_WARM_UP_STEPS)
            for team in teams.values():
                team.end_turn()
            yield teams
