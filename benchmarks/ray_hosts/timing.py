"""Times the systems in alternating turns, and checks their parameters."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

from benchmarks.accumulator.whole_rounds.benchmark import Times
from benchmarks.accumulator.whole_rounds.timing import Turns
from benchmarks.harness.variants import rotated
from benchmarks.ray_hosts.cases import Arrays, Case, Expected

_MIN_STEPS = 2


class System(NamedTuple):
    """A model that is ready to train. Its workers are idle between turns."""

    turn: Callable[[int], float]
    """Runs steps as `timed` does, and returns the seconds per step."""
    read: Callable[[Arrays], Arrays]
    """Returns the rows with these ids of each table, and all dense parameters."""


def timed(step: Callable[[], object], num_steps: int) -> float:
    """Run one step, and then return the mean seconds of `num_steps` more."""
    step()  # The workers may have begun this step already, and all caches are cold.
    start = time.perf_counter()
    for _ in range(num_steps):
        step()
    return (time.perf_counter() - start) / num_steps


def alternate(systems: Mapping[str, System], case: Case, turns: Turns) -> Times:
    """Return each system's seconds per step in each turn.

    Raises:
        AssertionError: a system ends with wrong parameters.
    """
    num_done = dict.fromkeys(systems, 0)

    def turn(name: str, num_steps: int) -> float:
        mean = systems[name].turn(num_steps)
        num_done[name] += 1 + num_steps
        time.sleep(mean)  # The workers send their next gradients, which must not slow down another system.
        return mean

    def warm_up(name: str) -> int:
        """Return the number of steps that fill a turn."""
        num_steps = _MIN_STEPS
        while (mean := turn(name, num_steps)) * num_steps < turns.seconds / 2:
            num_steps *= 3
        return max(_MIN_STEPS, round(turns.seconds / mean))

    for name in systems:
        turn(name, 1)  # No system is timed until the processes of all have started.
    nums_steps = {name: warm_up(name) for name in systems}
    seconds: Times = {name: [] for name in systems}
    for count in range(turns.count):
        for name in rotated(list(systems), count):
            seconds[name].append(turn(name, nums_steps[name]))
    expected = Expected(case)
    for name, system in systems.items():
        expected.check(name, system.read(expected.ids), num_done[name])
    return seconds
