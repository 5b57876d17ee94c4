"""A breakdown of a worker pool's step time, and an estimate of the speedup from more workers.

All times are measured in the chief.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from time import perf_counter, thread_time
from typing import Literal

from gradquorum.core.rounds.stats import duration
from gradquorum.pool.schedule import PoolWorkerStats

Phase = Literal["loader", "computing", "moving", "body"]

_LABELS: dict[Phase, str] = {
    "loader": "waiting for the loader",
    "computing": "computing the batches",
    "moving": "moving batches and rows",
    "body": "the loop's body",
}


class PoolStats(dict[int, PoolWorkerStats]):
    """The statistics of each worker of a pool, by worker number, and a breakdown of the step time. Prints as a table.

    Attributes:
        num_steps: the number of timed steps. This excludes the pool's first step, in which the workers start, and any
            step that failed or whose loop body did not finish.
        seconds: the mean time per step in each phase: ``"loader"``, ``"computing"``, ``"moving"`` (transferring
            batches and rows) and ``"body"`` (the body of your loop).
        max_speedup: an upper bound on the speedup over the current pool, if each batch of a step had its own worker and
            its own core. None until a step has been timed.
        max_speedup_if_split: the same bound if a step's examples could be split into any number of batches.
        num_steps_in_chief: the number of steps that your process computed because the workers could not.
        reason: why they could not, such as the variable that your function wrote to; otherwise None.
    """

    num_steps: int = 0
    seconds: dict[Phase, float]
    max_speedup: float | None = None
    max_speedup_if_split: float | None = None
    num_steps_in_chief: int = 0
    reason: str | None = None

    def __str__(self) -> str:
        lines = self._step_lines()
        if self.num_steps_in_chief:
            lines.append(f"steps computed in this process: {self.num_steps_in_chief}, because {self.reason}")
        if self:
            lines.append("worker  batches  median time  repeats  restarts")
        for number, one in self.items():
            median = duration(one.median_seconds)
            lines.append(f"{number:<6}  {one.batches:7}  {median:>11}  {one.repeats:7}  {one.restarts:8}")
        return "\n".join(lines)

    def _step_lines(self) -> list[str]:
        if self.max_speedup is None:
            return ["no step has been timed yet"]
        total = sum(self.seconds.values())
        lines = [f"mean over {self.num_steps} steps: {duration(total)}"]
        for phase, seconds in self.seconds.items():
            lines.append(f"  {_LABELS[phase]:<24}  {duration(seconds):>9}  {seconds / total:4.0%}")
        lines.append(
            f"more workers: a speedup of at most {self.max_speedup:.1f}; "
            f"with more and smaller batches in a step, at most {self.max_speedup_if_split:.1f}"
        )
        return lines


class StepClock:
    """Times the phases of each step. Every moment of a step belongs to exactly one phase."""

    def __init__(self, num_workers: int) -> None:
        self._num_workers = num_workers
        self._num_steps = 0
        self._is_first = True
        self._totals = dict.fromkeys(_LABELS, 0.0)
        self._best_seconds = 0.0
        """The estimated total time of the steps with one worker per batch."""
        self._best_seconds_if_split = 0.0
        """The same estimate with infinitely many small batches, so that the workers take no time at all."""
        self.begin()

    def begin(self) -> None:
        """Start timing a step, and discard any unfinished step."""
        self._step = dict.fromkeys(_LABELS, 0.0)
        self._phase: Phase = "loader"
        self._since = perf_counter()
        self._cpu_since = 0.0
        self._first_sent_at: float | None = None
        self._workers_seconds = 0.0
        """The time from sending the first batch to getting the last result. It can overlap the loader's time."""
        self._chief_cpu_seconds = 0.0
        """The CPU time that the chief itself uses in the "computing" phase. More workers cannot reduce it."""

    def enter(self, phase: Phase) -> None:
        """End the current phase, and start `phase`."""
        now = perf_counter()
        self._step[self._phase] += now - self._since
        if self._phase == "computing" and self._num_workers:
            self._chief_cpu_seconds += min(thread_time() - self._cpu_since, now - self._since)
        if self._phase == "computing":
            if self._first_sent_at is None:
                self._first_sent_at = self._since
            self._workers_seconds = now - self._first_sent_at
        if phase == "computing":
            self._cpu_since = thread_time()
        self._phase = phase
        self._since = now

    def end(self, num_batches: int) -> None:
        """Add the step to the totals, and start timing the next step."""
        self.enter("loader")
        if not self._is_first:
            self._num_steps += 1
            for phase, seconds in self._step.items():
                self._totals[phase] += seconds
            computing = self._step["computing"]
            serial = sum(self._step.values()) - computing
            batches_per_worker = math.ceil(num_batches / max(self._num_workers, 1))
            # With a worker for each batch, the workers would need the time of only one batch.
            saved = self._workers_seconds * (1 - 1 / batches_per_worker)
            self._best_seconds += serial + max(computing - saved, self._chief_cpu_seconds)
            self._best_seconds_if_split += serial + self._chief_cpu_seconds
        self._is_first = False
        self.begin()

    def stats(self, workers: Mapping[int, PoolWorkerStats]) -> PoolStats:
        """Return the statistics so far."""
        stats = PoolStats(workers)
        stats.num_steps = self._num_steps
        stats.seconds = {phase: total / max(self._num_steps, 1) for phase, total in self._totals.items()}
        if self._best_seconds_if_split:
            stats.max_speedup = sum(self._totals.values()) / self._best_seconds
            stats.max_speedup_if_split = sum(self._totals.values()) / self._best_seconds_if_split
        return stats
