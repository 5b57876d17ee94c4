"""Arrival times of gradients, and estimates of how other quorum sizes would have performed.

A stale gradient is recorded in the round that it was computed for. Arrival times are measured from the moment when the
previous round reached its quorum. So they include the time needed to average the previous round and update the
parameters.

Depending on its options, an accumulator carries stale or surplus gradients over to the next round. They count in the
next round with an arrival time of 0.
"""

from __future__ import annotations

import math
import numbers
from array import array
from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple

from gradquorum.core.errors import InvalidArgumentError, show
from gradquorum.core.system.clock import monotonic

MOST_ARRIVALS = 1024
"""The most arrivals recorded for one round. Later arrivals are ignored."""


class Arrivals:
    """The arrival times of the most recent rounds. The accumulator's lock guards them."""

    def __init__(self, num_rounds: int) -> None:
        self._num_rounds = num_rounds
        self._rounds: dict[int, tuple[float, array[float]]] = {}
        """Each round's start time and arrival times, by step, oldest first."""
        self._open: int | None = None
        """The step of the round that is still collecting gradients."""

    def begin(self, step: int, num_initial: int) -> None:
        """Start recording the round of `step`, which already has `num_initial` gradients."""
        self._rounds.pop(step, None)
        self._rounds[step] = monotonic(), array("d", [0.0]) * min(num_initial, MOST_ARRIVALS)
        self._open = step
        if len(self._rounds) > self._num_rounds + 1:
            self._rounds.pop(next(iter(self._rounds)), None)

    def restart(self, step: int, num_initial: int) -> None:
        """Drop the unfinished round's record, and continue at `step`, for example after a checkpoint is restored.

        The round of `step` already has `num_initial` gradients. It is recorded only if that number is 0.
        """
        if self._open is not None:
            self._rounds.pop(self._open, None)
        self.begin(step, 0)
        if num_initial:
            self._rounds.pop(step, None)  # The arrival times of its gradients are unknown.

    def record(self, step: int) -> None:
        """Record the arrival of a gradient for the round of `step`."""
        entry = self._rounds.get(step)
        if entry is not None and len(entry[1]) < MOST_ARRIVALS:
            entry[1].append(monotonic() - entry[0])

    def times(self) -> list[list[float]]:
        """Return the arrival times of the finished rounds, oldest first."""
        return [list(times) for step, (_, times) in self._rounds.items() if step != self._open and times]


class QuorumFigures(NamedTuple):
    """The wait times and late gradients that one quorum size would have caused."""

    num_required: int
    num_rounds: int
    """The number of rounds in which at least `num_required` gradients arrived. The other fields cover only these."""
    mean_wait: float
    """The mean time in seconds until the quorum was reached."""
    longest_wait: float
    """The longest time in seconds until the quorum was reached."""
    mean_late: float
    """The mean number of gradients that arrived after the quorum was reached."""

    @property
    def gradients_per_second(self) -> float:
        """The number of gradients used per second: `num_required` / `mean_wait`."""
        return self.num_required / max(self.mean_wait, 1e-9)


class ArrivalReport(NamedTuple):
    """The wait times and late gradients of the recorded rounds, for each possible quorum size.

    Example:
        >>> from gradquorum.core.rounds.arrivals import arrival_report
        >>> report = arrival_report([[1.0, 1.1, 1.2, 9.0], [1.0, 1.2, 1.2, 7.0]])
        >>> print(report)
        2 rounds
        num_required  rounds  mean wait s  longest wait s  mean late  gradients/s
                   1       2       1.0000          1.0000       3.00         1.00
                   2       2       1.1500          1.2000       1.50         1.74
                   3       2       1.2000          1.2000       1.00         2.50
                   4       2       8.0000          9.0000       0.00         0.50
        >>> report.suggest_num_required()
        3
    """

    num_rounds: int
    """The number of recorded rounds."""
    quorums: tuple[QuorumFigures, ...]
    """The statistics for each quorum size, from 1 up to the number of gradients in the largest round."""

    def suggest_num_required(self, *, gain: float = 1.0) -> int:
        """Return the quorum with the fastest training progress: the N that maximizes ``N ** gain / mean_wait(N)``.

        Record the arrival times with the accumulator's `observe_arrivals` method, and use a quorum of all workers while
        recording. With a smaller quorum, slow workers fall behind, so large quorums look slower than they are.

        N is considered only if at least half of the rounds received N or more gradients, because a round with fewer
        does not show how long the wait would have been. Ties go to the largest quorum.

        Args:
            gain: how much a round benefits from more gradients, above 0 and at most 1. With 1, twice the gradients
                give twice the progress. With 0.5, progress grows with the square root of N, like the precision of the
                mean; this favors smaller quorums.

        Raises:
            InvalidArgumentError: nothing has been recorded, or `gain` is invalid.

        Source:
            Chen et al., "Revisiting Distributed Synchronous SGD", 2016, likewise weigh a round's gain against its wait.
        """
        if isinstance(gain, bool) or not isinstance(gain, numbers.Real) or not 0 < gain <= 1:
            raise InvalidArgumentError(f"gain: expected a number above 0 and at most 1, got {show(gain)}")
        power = float(gain)
        known = [figures for figures in self.quorums if 2 * figures.num_rounds >= self.num_rounds]
        if not known:
            raise InvalidArgumentError(
                "suggest_num_required: expected recorded arrivals of at least one round, got none; call "
                "observe_arrivals() and run a few rounds first"
            )
        best = max(known, key=lambda f: (f.num_required**power / max(f.mean_wait, 1e-9), f.num_required))
        return best.num_required

    def __str__(self) -> str:
        lines = [
            f"{self.num_rounds} rounds",
            "num_required  rounds  mean wait s  longest wait s  mean late  gradients/s",
        ]
        lines += [
            f"{f.num_required:12}  {f.num_rounds:6}  {f.mean_wait:11.4f}  {f.longest_wait:14.4f}  "
            f"{f.mean_late:9.2f}  {f.gradients_per_second:11.2f}"
            for f in self.quorums
        ]
        return "\n".join(lines)


def arrival_report(times: Sequence[Sequence[float]]) -> ArrivalReport:
    """Build a report from the arrival times of each round, given in seconds and in ascending order.

    For one recorded round, let ``T(1) <= T(2) <= ... <= T(m)`` be the arrival times of its m gradients. A quorum of N
    would have waited ``T(N)``, and all later gradients would have been late. This assumes that the workers would have
    behaved the same under any quorum. In reality, a slow worker whose gradient is dropped also starts its next gradient
    late, so the arrival times depend on the quorum.
    """
    quorums = []
    for need in range(1, max(map(len, times), default=0) + 1):
        reached = [arrived for arrived in times if len(arrived) >= need]
        waits = [arrived[need - 1] for arrived in reached]
        late = sum(len(arrived) - bisect_right(arrived, wait) for arrived, wait in zip(reached, waits, strict=True))
        quorums.append(
            QuorumFigures(need, len(reached), math.fsum(waits) / len(waits), max(waits), late / len(reached))
        )
    return ArrivalReport(len(times), tuple(quorums))
