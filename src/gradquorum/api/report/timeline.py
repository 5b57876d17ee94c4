"""The last steps of a recording as intervals: what the chief and each worker did when."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from gradquorum.core.rounds.activity import RECENT_GRADIENTS, RECENT_STEPS, Recording, TakeTimes, WorkerRecord
from gradquorum.core.rounds.stats import Stats, due_since, gradients_of, last_activity

_MIN_STEPS = 12
_SLOW_GRADIENTS = 2.5
"""The timeline is long enough for so many gradients of the slowest worker, if the recording is."""


class Interval(NamedTuple):
    """A stretch of time in which somebody did one thing."""

    start: float
    end: float
    kind: str
    """Of a worker: the status of the gradient that it computed, or "computing". Of the chief: a phase."""


def phases_of(take: TakeTimes) -> list[Interval]:
    """Return those phases of a step that have ended."""
    phases = [Interval(take.called, take.detached, "wait")]
    if take.delivered is not None:
        phases.append(Interval(take.detached, take.delivered, "merge"))
        if take.published is not None and take.published > take.delivered:
            phases.append(Interval(take.delivered, take.published, "update"))
    return phases


def steps_of(takes: Sequence[TakeTimes]) -> list[list[Interval]]:
    """Return the phases of each step. The time before its take, since the step before has ended, is "other"."""
    steps = [phases_of(take) for take in takes]
    for before, step in itertools.pairwise(steps):
        if before[-1].end < step[0].start:
            step.insert(0, Interval(before[-1].end, step[0].start, "other"))
    return steps


def work_of(worker: WorkerRecord, starts: Sequence[float], until: float) -> Iterator[Interval]:
    """Yield when a worker computed: from the start of a step, or its gradient before if that is later, to the next."""
    previous = float("-inf")
    for start, arrival, status in gradients_of(worker):
        yield Interval(max(start, previous), arrival, status)
        previous = arrival
    due = due_since(worker, starts)
    if due is not None and due < until:
        yield Interval(due, until, "computing")


def window_of(recording: Recording, stats: Stats) -> tuple[float, float] | None:
    """Return the start and the end of the time to show; None if nothing has happened yet."""
    takes = recording.takes
    intervals: list[tuple[float, float, str]] = [phase for take in takes for phase in phases_of(take)]
    intervals += [gradient for worker in recording.workers for gradient in gradients_of(worker)]
    if not intervals:
        return None
    first, end = min(start for start, _, _ in intervals), max(end for _, end, _ in intervals)
    if stats.slowest is not None and stats.slowest.is_silent:  # its silence is what there is to see
        end = max(end, last_activity(recording))
    start = takes[-_MIN_STEPS].called if len(takes) > _MIN_STEPS else first
    if stats.slowest is not None:
        start = min(start, end - _SLOW_GRADIENTS * (stats.slowest.median_delay or 0.0))
    # Before the oldest entry of a full history, a lane would look idle.
    complete = [worker.events[0][1] for worker in recording.workers if len(worker.events) == RECENT_GRADIENTS]
    if len(takes) == RECENT_STEPS:
        complete.append(takes[0].called)
    start = max([start, first, *complete])
    return (start, end) if start < end else None
