"""Times rounds, by the clock or by the CPU time of one process, and checks their sums."""

from __future__ import annotations

import contextlib
import statistics
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

import numpy as np

from benchmarks.accumulator.cases import Case, Gradient
from benchmarks.accumulator.whole_rounds.systems import Rounds

Clock = Callable[[], float]


class Turns(NamedTuple):
    """How often each system is timed, and for how long at least."""

    count: int
    seconds: float


def expected_sum(case: Case) -> Gradient:
    all_ids, all_values = (np.concatenate(parts) for parts in zip(*case.gradients(), strict=True))
    ids, positions = np.unique(all_ids, return_inverse=True)
    sums = np.zeros((len(ids), case.dim))
    np.add.at(sums, positions, all_values)
    return ids, sums


def _turn(rounds: Rounds, seconds: float, expected: Gradient, clock: Clock) -> float:
    """Return the mean time of a round by `clock`. Raise `AssertionError` if the last round's sum is wrong."""
    next(rounds)  # Gloo's other ranks have begun this round already, and all caches are cold.
    start, end, num_rounds = clock(), time.perf_counter() + seconds, 0
    while not num_rounds or time.perf_counter() < end:
        ids, values = next(rounds)
        num_rounds += 1
    mean = (clock() - start) / num_rounds
    np.testing.assert_array_equal(ids, expected[0])
    np.testing.assert_allclose(values, expected[1], atol=1e-3)
    return mean


def alternate(
    systems: Mapping[str, Rounds], case: Case, turns: Turns, clock: Clock = time.perf_counter
) -> dict[str, list[float]]:
    """Start the systems in order, and return each one's seconds per round in each turn. Close them at the end."""
    expected = expected_sum(case)
    seconds: dict[str, list[float]] = {name: [] for name in systems}
    with contextlib.ExitStack() as stack:
        for rounds in systems.values():
            stack.callback(rounds.close)
            _turn(rounds, turns.seconds, expected, clock)  # This turn is the warm-up.
        for _ in range(turns.count):
            for name, rounds in systems.items():
                seconds[name].append(_turn(rounds, turns.seconds, expected, clock))
    return seconds


def _load(clock: Clock, turns: Turns) -> float:
    """Return the share of a core by which the CPU `clock` advances while this thread sleeps."""
    shares = []
    for _ in range(turns.count):
        start, cpu_start = time.perf_counter(), clock()
        time.sleep(turns.seconds)
        shares.append((clock() - cpu_start) / (time.perf_counter() - start))
    return statistics.fmean(shares)  # A median could miss the heartbeats.


def waiting_load(rounds: Rounds, turns: Turns, clock: Clock) -> float:
    """Return the share of a core that a system's workers add to the CPU `clock` by waiting for the next step."""
    with contextlib.closing(rounds):
        time.sleep(turns.seconds)  # The accumulator has just started.
        idle = _load(clock, turns)
        next(rounds)
        time.sleep(turns.seconds)
        return _load(clock, turns) - idle
