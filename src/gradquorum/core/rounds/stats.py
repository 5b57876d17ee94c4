"""The statistics of an accumulator and its workers.

The process that asks for statistics computes them from a `Recording`.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import NamedTuple

from gradquorum.core.rounds.activity import Recording, WorkerRecord
from gradquorum.core.values.text import from_worker, worker_label

_SILENT_SECONDS = 1.0
"""A worker must be overdue by more than this to count as hung (`is_silent`), because every worker has short pauses."""
_MAX_NAME = 40
"""The most characters of a worker's name that the printed statistics show."""


@dataclass(frozen=True)
class WorkerStats:
    """The statistics of one worker that has a name.

    The *delay* of a gradient is the time from the start of its step to its arrival. A step starts when the chief
    publishes it. If the chief does not publish, a step starts when the accumulator advances to it.

    A worker states its gradient's step in the `local_step` argument of `apply_grad`. If that argument is None, we
    assume the first step that began after the worker's previous gradient.

    Only the last 128 start times are kept. For an older step, the delay is the time since the worker's previous
    gradient.

    Attributes:
        name: the worker's name.
        accepted: the number of its gradients that were accepted.
        stale: the number that were dropped as stale.
        other: the number that were deferred, skipped, refused or duplicates. `Stats` explains these outcomes.
        median_delay: the median delay of its last 64 gradients, in seconds; None if there are no gradients.
        p95_delay: the 95th percentile of the same delays.
        last_heard: the seconds since its last gradient; None if it has sent none.
        overdue: the seconds for which its next gradient has been due; 0 if the worker has left. A gradient is due as
            soon as a new step starts. The value stops growing while training is paused, that is, while no `take_grad`
            call is waiting and no worker is sending.
        is_live: False if the worker has left the accumulator, for example by calling `leave`.
    """

    name: int | str
    accepted: int
    stale: int
    other: int
    median_delay: float | None
    p95_delay: float | None
    last_heard: float | None
    overdue: float
    is_live: bool

    @property
    def is_silent(self) -> bool:
        """Whether the worker seems to hang: it is overdue by more than a second and by more than its median delay."""
        return self.overdue > max(_SILENT_SECONDS, self.median_delay or 0.0)


@dataclass(frozen=True)
class Stats:
    """A snapshot of an accumulator's statistics since its creation. It prints as a table, slowest worker first.

    Attributes:
        accepted: the number of accepted gradients. Like the next five counts, it includes unnamed workers.
        stale: the number of gradients that were dropped as stale.
        duplicate: the number of gradients that were ignored because they had already been received.
        skipped: the number of gradients that were dropped because they contained a NaN or an infinity.
        refused: the number of gradients that were dropped because their worker already had `max_per_worker` gradients
            in the round.
        deferred: the number of gradients for an earlier step that were kept for the next round instead of dropped.
        num_takes: the number of takes that reached their quorum.
        wait_seconds: the total time that these takes waited for their quorum.
        merge_seconds: the total time from reaching a quorum to returning the result, including its transfer.
        update_seconds: the total time from returning a result to publishing the next step; 0 if nothing is published.
        steps_per_second: the rate over the last 128 takes. It falls while no take reaches its quorum.
        ranking: the named workers, slowest first. A worker is ranked by `median_delay`, or by `overdue` if it seems to
            hang (`is_silent`). Workers that have left or have no measurement come last.
    """

    accepted: int
    stale: int
    duplicate: int
    skipped: int
    refused: int
    deferred: int
    num_takes: int
    wait_seconds: float
    merge_seconds: float
    update_seconds: float
    steps_per_second: float
    ranking: tuple[WorkerStats, ...]

    @property
    def workers(self) -> Mapping[int | str, WorkerStats]:
        """The named workers by name, slowest first. Beyond 4,096 workers, the least recently seen are omitted."""
        return MappingProxyType({worker.name: worker for worker in self.ranking})

    @property
    def slowest(self) -> WorkerStats | None:
        """The slowest worker, or None until some worker has sent a gradient or is silent."""
        return self.ranking[0] if self.ranking and _slowness(self.ranking[0]) >= 0 else None

    @property
    def num_gradients(self) -> int:
        """The total number of gradients received, excluding duplicates."""
        return self.accepted + self.stale + self.skipped + self.refused + self.deferred

    @property
    def stale_share(self) -> float:
        """The fraction of gradients that were stale, `stale` / `num_gradients`; 0 if there are no gradients."""
        return self.stale / max(self.num_gradients, 1)

    def __str__(self) -> str:
        return "\n".join(table_lines(self))


class Gradient(NamedTuple):
    """The times of one gradient."""

    start: float
    """The time from which the gradient's delay is measured."""
    arrival: float
    status: str


def gradients_of(worker: WorkerRecord) -> Iterator[Gradient]:
    """Yield a worker's recent gradients with a known delay, oldest first.

    If the worker joined in the middle of a step, the delay is measured from the time at which it joined.
    """
    previous = worker.joined if sum(worker.counts.values()) == len(worker.events) else None
    for start, arrival, status in worker.events:
        start = previous if start is None else start
        if start is not None and worker.joined is not None and worker.joined <= arrival:
            start = max(start, worker.joined)
        if start is not None and start <= arrival and status != "duplicate":
            yield Gradient(start, arrival, status)
        previous = arrival


def due_since(worker: WorkerRecord, starts: Sequence[float]) -> float | None:
    """Return when a worker's next gradient became due, or None if none is due. `starts` are sorted step start times."""
    if not worker.is_live:
        return None
    if not worker.events or (worker.joined or 0.0) > worker.events[-1][1]:
        return worker.joined
    last = worker.events[-1][1]
    place = bisect_right(starts, last)
    if place == 0 or worker.events[-1][2] == "stale":  # The worker was already behind when it last sent.
        return last
    return starts[place] if place < len(starts) else None


def last_activity(recording: Recording) -> float:
    """Return when a named worker last sent a gradient, or 0 if none has. If a take waits, return the current time."""
    if recording.is_waiting:
        return recording.now
    return max((worker.events[-1][1] for worker in recording.workers if worker.events), default=0.0)


def heard_since_publication(recording: Recording) -> set[int | str]:
    """Return the workers that have sent a gradient, of any status, since the latest step began."""
    began = max(recording.starts)
    return {from_worker(one.name) for one in recording.workers if one.events and one.events[-1][1] >= began}


def summarize(recording: Recording) -> Stats:
    """Return the statistics of a recording."""
    starts, until = sorted(recording.starts), last_activity(recording)
    workers = [_worker_stats(worker, starts, until, recording.now) for worker in recording.workers]
    counts = recording.counts
    return Stats(
        **{status: counts[status] + sum(worker.counts[status] for worker in recording.workers) for status in counts},
        num_takes=recording.totals.num_takes,
        wait_seconds=recording.totals.wait,
        merge_seconds=recording.totals.merge,
        update_seconds=recording.totals.update,
        steps_per_second=_steps_per_second(recording),
        ranking=tuple(
            sorted(workers, key=lambda one: (one.is_live and _slowness(one) >= 0, _slowness(one)), reverse=True)
        ),
    )


def _worker_stats(worker: WorkerRecord, starts: Sequence[float], until: float, now: float) -> WorkerStats:
    delays = sorted(gradient.arrival - gradient.start for gradient in gradients_of(worker))
    accepted, stale, due = worker.counts["accepted"], worker.counts["stale"], due_since(worker, starts)
    return WorkerStats(
        name=from_worker(worker.name),
        accepted=accepted,
        stale=stale,
        other=sum(worker.counts.values()) - accepted - stale,
        median_delay=_percentile(delays, 50),
        p95_delay=_percentile(delays, 95),
        last_heard=now - worker.events[-1][1] if worker.events else None,
        overdue=0.0 if due is None else max(until - due, 0.0),
        is_live=worker.is_live,
    )


def _percentile(ascending: Sequence[float], percent: int) -> float | None:
    """Return a percentile, using the nearest-rank method."""
    return ascending[math.ceil(len(ascending) * percent / 100) - 1] if ascending else None


def _slowness(worker: WorkerStats) -> float:
    """Return the seconds by which a worker is ranked, or -1 if it has no measurement."""
    if worker.is_silent:
        return worker.overdue
    return -1.0 if worker.median_delay is None else worker.median_delay


def _steps_per_second(recording: Recording) -> float:
    takes = recording.takes  # A take's `detached` is the time at which it reached its quorum.
    if len(takes) < 2 or takes[-1].detached == takes[0].detached:
        return 0.0
    while_running = (len(takes) - 1) / (takes[-1].detached - takes[0].detached)
    return min(while_running, len(takes) / (recording.now - takes[0].detached))


# Formatting


def duration(seconds: float | None) -> str:
    """Return a duration with its unit, or a dash for None."""
    if seconds is None:
        return "-"
    number, unit = (seconds, "s") if seconds >= 1 else (seconds * 1000, "ms")
    return f"{number:,.{2 if number < 1 else 1 if number < 100 else 0}f} {unit}"


def short_label(worker: int | str) -> str:
    """Return a worker's label, with its middle elided if it is too long for the printed statistics."""
    label, half = worker_label(worker), _MAX_NAME // 2 - 1
    return label if len(label) <= _MAX_NAME else f"{label[:half]}...{label[-half + 1 :]}"


def why_slow(worker: WorkerStats) -> str:
    """Describe the measurement by which a worker is ranked."""
    if worker.is_silent:
        return f"silent for {duration(worker.overdue)}"
    return f"median delay {duration(worker.median_delay)}"


def table_lines(stats: Stats, max_workers: int | None = None) -> list[str]:
    """Return the totals and a table of the slowest workers, as printable lines."""
    rate = f"{stats.num_takes:,} steps, {stats.steps_per_second:,.1f} steps/s"
    lines = [f"{rate}; {stats.stale:,} of {stats.num_gradients:,} gradients stale ({stats.stale_share:.0%})"]
    lines[0] += "".join(
        f", {count:,} {status}"
        for status in ("deferred", "skipped", "refused", "duplicate")
        if (count := getattr(stats, status))
    )
    if stats.num_takes:
        phases = {"wait": stats.wait_seconds, "merge": stats.merge_seconds, "update": stats.update_seconds}
        means = [f"{phase} {duration(seconds / stats.num_takes)}" for phase, seconds in phases.items()]
        lines.append(f"mean step: {', '.join(means)}")
    if stats.slowest is not None:
        lines.append(f"slowest worker: {short_label(stats.slowest.name)} ({why_slow(stats.slowest)})")
    shown = stats.ranking[:max_workers]
    if shown:
        rows = [HEADINGS, *map(table_row, shown)]
        first, *widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
        lines += ["  ".join([name.ljust(first), *map(str.rjust, cells, widths)]) for name, *cells in rows]
    if len(shown) < len(stats.ranking):
        lines.append(f"and {len(stats.ranking) - len(shown):,} more workers")
    return lines


HEADINGS = ("worker", "accepted", "stale", "median delay", "p95 delay", "last heard")


def table_row(worker: WorkerStats) -> tuple[str, ...]:
    """Return a worker's table cells, in the order of `HEADINGS`."""
    heard = "never" if worker.last_heard is None else f"{duration(worker.last_heard)} ago"
    delays = duration(worker.median_delay), duration(worker.p95_delay)
    return short_label(worker.name), f"{worker.accepted:,}", f"{worker.stale:,}", *delays, heard
