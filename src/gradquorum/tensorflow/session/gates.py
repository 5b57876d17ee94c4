"""The records that a sparse accumulator in a TensorFlow 1 graph keeps for each `Session`. `tickets.py` uses them.

A *gate* is a small TensorFlow accumulator that counts gradients and drops stale ones. For each gradient, the gate
receives only a unique id, the *ticket*. The gradient's values are held here.

A *take* is one `take_grad` call. Takes are numbered in the order in which they begin. The gate gives each take the
tickets of one *round*, the gradients to average. The gate does not report which gradients it drops, so these records
are used to infer when a gradient can be freed.
"""

from __future__ import annotations

import bisect
import itertools
from typing import Any

from numpy.typing import NDArray

from gradquorum.core.engine.interface import Block

_serials = itertools.count()


class HeldGradient:
    """A stored gradient that has not been taken, and is not known to be dropped."""

    __slots__ = ("begun", "block", "gone_after", "has_arrived", "is_quiet", "row_shape", "seems_counted")

    def __init__(self, block: Block, row_shape: tuple[int, ...] | None, gate: Gate) -> None:
        self.block = block
        """The gradient's sorted ids and rows."""
        self.row_shape = row_shape
        self.begun = gate.begun
        """The value of `Gate.begun` when the ticket reached the gate or, until then, when it was submitted."""
        self.is_quiet = not gate.waiting
        """Whether no take was waiting when this gradient was submitted."""
        self.has_arrived = self.seems_counted = False
        """Whether the gate has processed the ticket, and whether the gate's count rose at that time."""
        self.gone_after: int | None = None
        """Free this gradient once every take with a lower number has stopped waiting. None if the gate may hold it."""


class Round:
    """The gradients that one take got from a gate."""

    def __init__(self, held: list[HeldGradient]) -> None:
        self.serial = next(_serials)
        """A counter that sorts rounds by the time at which they left their gates."""
        self.held = held
        self.merged: list[NDArray[Any]] | None = None
        """The indices, values and shape of the result, once it has been computed."""


class Gate:
    """The Python state that belongs to the gate of one session."""

    def __init__(self) -> None:
        self.held: dict[int, HeldGradient] = {}
        """The stored gradients, by ticket."""
        self.begun = 0
        """One more than the number of the latest take that has begun on this gate, or 0 before the first take."""
        self.waiting: set[int] = set()
        """The numbers of the takes whose tickets have not reached Python yet. The gate may already have sent them."""
        self.rounds: dict[int, Round | None] = {}
        """The round of each unfinished take, by the take's number. It is None while the take waits."""
        self.undelivered: list[Round] = []
        """The rounds of interrupted takes, oldest first. Each later take gets one of them."""

    def keep(self, round_: Round) -> None:
        """Keep a round for the next take."""
        bisect.insort(self.undelivered, round_, key=lambda each: each.serial)

    def end_wait(self, number: int, *, is_served: bool) -> None:
        """Record that a take has stopped waiting, and free the gradients that no take can return anymore.

        `is_served` is True if the take got tickets from the gate. Suppose that a gradient reached the gate before this
        take began, but is not in this take's round. Either the gradient was stale, or the gate gave it to another take
        that is still in `waiting`. That other take has already begun. So the gradient can be freed once all takes that
        have begun by now have stopped waiting.
        """
        self.waiting.discard(number)
        if is_served:
            for held in self.held.values():
                if held.has_arrived and held.begun <= number and held.gone_after is None:
                    held.gone_after = self.begun
        oldest = min(self.waiting, default=self.begun)
        gone = [key for key, held in self.held.items() if held.gone_after is not None and held.gone_after <= oldest]
        for key in gone:
            del self.held[key]
