"""Where the time of a pool's steps goes, by the chief's clock, and what more workers could gain."""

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
    "computing": "computing in the workers",
    "moving": "moving batches and rows",
    "body": "the loop's body",
}


class PoolStats(dict[int, PoolWorkerStats]):
    """The record of each worker of a pool, by its number, and where a step's time goes. Print it for a table.

    Attributes:
        num_steps: those that were timed. That leaves out the pool's first, in which the workers start, and any that
            has failed or whose body has not ended.
        seconds: of the mean step, by phase: ``"loader"``, ``"computing"``, ``"moving"`` and ``"body"``.
        max_speedup: at most how many times as fast a step would be with a worker and a core for each of its batches.
            None before a step has been timed.
        max_speedup_if_split: the same, if its examples were split into any number of batches.
    """

    num_steps: int = 0
    seconds: dict[Phase, float]
    max_speedup: float | None = None
    max_speedup_if_split: float | None = None

    def __str__(self) -> str:
        lines = [*self._step_lines(), "worker  batches  median time  repeats  restarts"]
        for number, one in self.items():
            median = duration(one.median_seconds)
            lines.append(f"{number:<6}  {one.batches:7}  {median:>11}  {one.repeats:7}  {one.restarts:8}")
        return "\n".join(lines)

    def _step_lines(self) -> list[str]:
        if self.max_speedup is None:
            return ["no step has been timed yet"]
        total = sum(self.seconds.values())
        lines = [f"mean step of {self.num_steps}: {duration(total)}"]
        for phase, seconds in self.seconds.items():
            lines.append(f"  {_LABELS[phase]:<24}  {duration(seconds):>9}  {seconds / total:4.0%}")
        lines.append(
            f"more workers: at most {self.max_speedup:.1f} times as fast; "
            f"with more and smaller batches in a step, at most {self.max_speedup_if_split:.1f}"
        )
        return lines


class StepClock:
    """Gives each moment of a step to one phase."""

    def __init__(self, num_workers: int) -> None:
        self._num_workers = num_workers
        self._num_steps = 0
        self._is_first = True
        self._totals = dict.fromkeys(_LABELS, 0.0)
        self._least = 0.0
        """What the steps would have taken with a worker for each batch."""
        self._least_if_split = 0.0
        self.begin()

    def begin(self) -> None:
        """Begin a step, and forget any that has not ended."""
        self._step = dict.fromkeys(_LABELS, 0.0)
        self._phase: Phase = "loader"
        self._since = perf_counter()
        self._cpu_since = 0.0
        self._handed_out_at: float | None = None
        self._workers_seconds = 0.0
        """From the first batch to the last result. With prefetch the loader has a part of that time."""
        self._handing_out = 0.0
        """The chief's CPU time while it waits for the workers. More workers cannot shorten that."""

    def enter(self, phase: Phase) -> None:
        """End the present phase, and begin another."""
        now = perf_counter()
        self._step[self._phase] += now - self._since
        if self._phase == "computing" and self._num_workers:
            self._handing_out += min(thread_time() - self._cpu_since, now - self._since)
        if self._phase == "computing":
            if self._handed_out_at is None:
                self._handed_out_at = self._since
            self._workers_seconds = now - self._handed_out_at
        if phase == "computing":
            self._cpu_since = thread_time()
        self._phase = phase
        self._since = now

    def end(self, num_batches: int) -> None:
        """Count the step, and begin the next."""
        self.enter("loader")
        if not self._is_first:
            self._num_steps += 1
            for phase, seconds in self._step.items():
                self._totals[phase] += seconds
            computing = self._step["computing"]
            serial = sum(self._step.values()) - computing
            num_turns = math.ceil(num_batches / max(self._num_workers, 1))
            saved = self._workers_seconds * (1 - 1 / num_turns)
            self._least += serial + max(computing - saved, self._handing_out)
            self._least_if_split += serial + self._handing_out
        self._is_first = False
        self.begin()

    def stats(self, workers: Mapping[int, PoolWorkerStats]) -> PoolStats:
        """Return the figures so far."""
        stats = PoolStats(workers)
        stats.num_steps = self._num_steps
        stats.seconds = {phase: total / max(self._num_steps, 1) for phase, total in self._totals.items()}
        if self._least_if_split:
            stats.max_speedup = sum(self._totals.values()) / self._least
            stats.max_speedup_if_split = sum(self._totals.values()) / self._least_if_split
        return stats
