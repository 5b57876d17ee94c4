"""Timing of work on a GPU, by the host's clock."""

import statistics
import time
from typing import NamedTuple

import torch


class Timing(NamedTuple):
    seconds: float
    """The median."""
    spread: float
    """The distance between the quartiles, as a share of the median."""


def synchronize(device):
    if device.type == "cuda":
        torch.cuda.synchronize(device)


def time_in_turns(device, calls, num_turns=30):
    """Time each of some functions until the device is idle. They take turns, and each gets the turn's number."""
    times = {name: [] for name in calls}
    for turn in range(-min(num_turns, 3), num_turns):  # The first turns compile, and fill the allocator's cache.
        for name, call in calls.items():
            synchronize(device)
            start = time.perf_counter()
            call(turn)
            synchronize(device)
            if turn >= 0:
                times[name].append(time.perf_counter() - start)
    return {name: _summary(each) for name, each in times.items()}


def _summary(times):
    low, median, high = statistics.quantiles(times) if len(times) > 1 else times * 3
    return Timing(median, (high - low) / median)


def copy_bandwidth(device, num_bytes):
    """Return the bytes that a large copy on the device reads and writes in a second."""
    source = torch.rand(num_bytes // 4, device=device)
    target = torch.empty_like(source)
    return 2 * num_bytes / time_in_turns(device, {"copy": lambda _: target.copy_(source)}, 10)["copy"].seconds
