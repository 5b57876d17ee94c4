"""Interleaved timing, so that noise on the machine affects all compared systems equally."""

from __future__ import annotations

import contextlib
import gc
import math
import random
import statistics
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field

import numpy as np

TURN_SECONDS = 0.005
"""A turn repeats a short job for this long, so that caches are warm."""
WARM_SECONDS = 0.05
"""A job that takes at most this long gets an untimed warm-up call in each turn."""
SETTLE_SECONDS = 0.002
"""The pause between turns, because the previous system's threads may still be spinning."""


@dataclass
class Timing:
    """The duration of one call, sampled once per turn.

    Attributes:
        samples: the durations in seconds.
        times: the timestamp of each sample, if known.
    """

    samples: list[float] = field(default_factory=list)
    times: list[float] = field(default_factory=list)

    @property
    def median(self) -> float:
        return statistics.median(self.samples)

    @property
    def quartiles(self) -> tuple[float, float]:
        return quartiles(self.samples)

    def cell(self, unit: float) -> str:
        """Return the median and the quartiles, in multiples of `unit` seconds."""
        return cell([sample / unit for sample in self.samples])

    def to_json(self) -> dict[str, object]:
        low, high = self.quartiles
        return {"median_s": self.median, "quartiles_s": [low, high], "num_samples": len(self.samples)}


def ratios(above: Timing, below: Timing) -> list[float]:
    """Return the time ratios `above / below`, one for each sample of the timing with fewer samples.

    The other timing is interpolated linearly at that sample's timestamp. Changes of the CPU frequency between turns
    therefore cancel out, which they do not in the ratio of two medians.
    """
    if len(above.samples) <= len(below.samples):
        return list(np.array(above.samples) / np.interp(above.times, below.times, below.samples))
    return list(np.interp(below.times, above.times, above.samples) / np.array(below.samples))


def quartiles(samples: Collection[float]) -> tuple[float, float]:
    if len(samples) < 2:
        return (statistics.median(samples),) * 2
    low, _, high = statistics.quantiles(samples, n=4, method="inclusive")
    return low, high


def cell(samples: Collection[float]) -> str:
    """Format the median, with the quartiles if there are at least three samples."""
    low, high = quartiles(samples)
    spread = f" ({digits(low)}-{digits(high)})" if len(samples) > 2 else ""
    return f"{digits(statistics.median(samples))}{spread}"


def digits(x: float) -> str:
    """Format a number with at least three significant digits and no exponent."""
    if not math.isfinite(x) or x == 0:
        return f"{x:g}"
    return f"{x:.{max(0, 2 - math.floor(math.log10(abs(x))))}f}"


@contextlib.contextmanager
def no_garbage_collection() -> Iterator[None]:
    gc.collect()
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


def seconds_of(job: Callable[[], object]) -> float:
    """Time one call, excluding the time to free its result."""
    start = time.perf_counter()
    result = job()
    seconds = time.perf_counter() - start
    del result
    return seconds


def _turn(job: Callable[[], object], expected: float, timing: Timing) -> None:
    time.sleep(SETTLE_SECONDS)
    repeats = max(1, round(TURN_SECONDS / expected))
    if expected <= WARM_SECONDS:
        job()  # This call warms the caches.
    start = time.perf_counter()
    timing.samples.append(sum(seconds_of(job) for _ in range(repeats)) / repeats)
    timing.times.append((start + time.perf_counter()) / 2)


def _cost(expected: float) -> float:
    """Estimate the duration of a turn."""
    return max(TURN_SECONDS, expected) + (expected if expected <= WARM_SECONDS else 0.0) + SETTLE_SECONDS


def interleave(
    jobs: Mapping[str, Callable[[], object]],
    *,
    budget: float,
    quick: bool,
    first: Mapping[str, float] | None = None,
    anchors: Collection[str] = (),
    collect_garbage: bool = False,
) -> dict[str, Timing]:
    """Time jobs in several passes, each in a different order, within a time budget.

    A job that is too slow for every pass skips passes at regular intervals. It still runs in at least three passes,
    or in at least one with `quick`.

    Args:
        jobs: the functions to time, by name.
        budget: the approximate total time in seconds.
        quick: whether to use fewer passes.
        first: the duration of each job's first call, if the caller has already made it.
        anchors: the jobs that the others are compared with. They run before and after each turn of another job.
        collect_garbage: whether to leave the garbage collector on, for jobs whose reference cycles may hold memory.
    """
    num_passes, least = (5, 1) if quick else (15, 3)
    timings = {name: Timing() for name in jobs}
    shuffle = random.Random(2021).shuffle
    with contextlib.nullcontext() if collect_garbage else no_garbage_collection():
        expected = {}
        for name, job in jobs.items():
            seconds = first[name] if first else seconds_of(job)
            expected[name] = seconds_of(job) if seconds < 0.5 else seconds
        around = sum(_cost(expected[name]) for name in anchors)
        others = [name for name in jobs if name not in anchors]
        share = budget / max(1, len(others)) / num_passes
        period = {
            name: min(num_passes // least, math.ceil((_cost(expected[name]) + around) / share)) for name in others
        }

        def turns(names: Collection[str]) -> None:
            shuffled = list(names)
            shuffle(shuffled)
            for name in shuffled:
                _turn(jobs[name], expected[name], timings[name])

        for i in range(num_passes):
            due = [name for name in others if i % period[name] == 0]
            shuffle(due)
            for name in due:
                turns(anchors)
                turns([name])
        turns(anchors)
    return timings
