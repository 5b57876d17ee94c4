"""The number of gradients that a take waits for."""

from __future__ import annotations

from typing import NamedTuple


class AllBut(NamedTuple):
    """The quorum ``"all-b"``, which follows the workers as they leave and rejoin.

    It is `spare` fewer gradients than the round can still collect, but at least one. An expected worker that has not
    joined yet can still contribute. The accumulator must have `expected_workers` and `max_per_worker`.
    """

    spare: int

    def __str__(self) -> str:
        return f"all-{self.spare}" if self.spare else "all"


Quorum = int | AllBut
