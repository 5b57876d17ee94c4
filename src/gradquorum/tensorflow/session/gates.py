"""The records that a `TicketStore` keeps for each session.

The gate does not report which gradients it drops, so these records are used to infer when a gradient can be freed.
Takes are numbered in the order in which they begin.
"""

from __future__ import annotations

import bisect
import itertools
import weakref
from typing import Any

from numpy.typing import NDArray

from gradquorum.core.engine.interface import Block
from gradquorum.tensorflow.callbacks.run_finalizers import RunToken

UNKNOWN_STEP = -(2**63)
"""No gradient is late for this step."""
_HIGHEST_STEP = 2**63 - 1
"""The gate's step overflows after this one."""

_serials = itertools.count()


class HeldGradient:
    """A stored gradient that has not been taken, and is not known to be dropped."""

    __slots__ = (
        "begun",
        "block",
        "gone_after",
        "has_arrived",
        "is_late",
        "is_marked",
        "is_quiet",
        "num_notes",
        "row_shape",
        "seems_counted",
        "token",
    )

    def __init__(
        self, block: Block, row_shape: tuple[int, ...] | None, step: int | None, gate: Gate, token: RunToken
    ) -> None:
        self.block = block
        """The gradient's sorted ids and rows."""
        self.row_shape = row_shape
        self.token, self.is_marked = weakref.ref(token.array), token.is_marked
        """The run token of the apply, which is marked once the ticket has reached the gate."""
        self.begun = gate.begun
        """The value of `Gate.begun` when the gradient was submitted. It is updated when `has_arrived` is set."""
        self.is_quiet = not gate.waiting
        """Whether no take was waiting when this gradient was submitted.

        We infer that the gate accepted a gradient if its count rose. A waiting take can reset that count at any moment.
        """
        self.is_late = step is not None and step < gate.min_step
        """Whether its step was below the gate's when it was submitted."""
        self.num_notes = gate.num_notes
        """The value of `Gate.num_notes` when the gradient was submitted."""
        self.has_arrived = self.seems_counted = False
        """Whether the ticket has reached the gate, and whether the gate seems to have accepted it (its count rose)."""
        self.gone_after: int | None = None
        """A take number. The gradient is freed once all takes with a lower number have stopped waiting.

        This is None while the gate may still hold the gradient's ticket.
        """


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
        """The latest take's number plus 1, or 0 before the first take. All takes so far have a lower number."""
        self.waiting: set[int] = set()
        """The numbers of the takes that are waiting for tickets. `end_wait` removes a take from this set."""
        self.rounds: dict[int, Round | None] = {}
        """The round of each unfinished take, by the take's number. It is None while the take waits."""
        self.undelivered: list[Round] = []
        """The rounds of interrupted takes, oldest first. The next take returns the first of these rounds."""
        self.min_step = 0
        """The gate's step is at least this high."""
        self.num_notes = 0
        """How often `note_step` was called."""
        self.begun_at_note = 0
        """The value of `begun` when `note_step` was last called."""

    def note_step(self, step: int) -> None:
        """Record the gate's step."""
        self.min_step = step
        self.num_notes += 1
        self.begun_at_note = self.begun

    def advance_step(self, number: int, round_: list[HeldGradient]) -> None:
        """Record that a take has advanced the gate's step, if that surely happened after the step was last set."""
        if self.min_step == _HIGHEST_STEP:
            self.min_step = UNKNOWN_STEP
        is_later = number >= self.begun_at_note or any(held.num_notes == self.num_notes for held in round_)
        if is_later and self.min_step != UNKNOWN_STEP:
            self.min_step += 1

    def note_arrivals(self) -> None:
        """Record which tickets have reached the gate. Call this before `begun` changes.

        The graph reports a dropped ticket before it marks the token, so any other marked ticket seems counted. A token
        that is released without a mark means that the gate raised an error, or that the run ended early.
        """
        for held in self.held.values():
            if not held.has_arrived and (held.token() is None or held.is_marked()):
                held.has_arrived, held.seems_counted, held.begun = True, held.is_marked(), self.begun

    def keep(self, round_: Round) -> None:
        """Keep a round for the next take."""
        bisect.insort(self.undelivered, round_, key=lambda each: each.serial)

    def end_wait(self, number: int, *, is_served: bool) -> None:
        """Record that a take has stopped waiting, and free the gradients that no take can return anymore.

        `is_served` is True if the take got tickets from the gate.
        """
        self.waiting.discard(number)
        if is_served:
            # Serving a take empties the gate. So the gate no longer has the ticket of any gradient that arrived
            # before this take began. If we still hold such a gradient, it was stale, or its ticket went to another take
            # that is still in `waiting`. Free it once all takes that have begun so far have stopped waiting.
            for held in self.held.values():
                if held.has_arrived and held.begun <= number and held.gone_after is None:
                    held.gone_after = self.begun
        oldest = min(self.waiting, default=self.begun)
        gone = [key for key, held in self.held.items() if held.gone_after is not None and held.gone_after <= oldest]
        for key in gone:
            del self.held[key]
