"""How much sooner does an epoch end if it does not wait for lagging workers?"""

from __future__ import annotations

import importlib.util
from collections.abc import Collection

from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.lagging.epochs import WAITING_FOR_ALL, Job, Way, open_place, time_epoch
from benchmarks.lagging.patterns import PATTERNS
from benchmarks.lagging.pool import time_pool

AUTO, WINDOW, POOL = '`"auto"`', '`"auto"` with `Window(4)`', "a pool of 4"
_WAYS = {AUTO: Way("auto"), WINDOW: Way("auto", max_lag=4)}
PLACES = {
    "4 threads": ("threads", 4),
    "16 threads": ("threads", 16),
    "4 on a server": ("server", 4),
    "16 on a server": ("server", 16),
    "4 on Ray": ("Ray", 4),
}
_MAIN_PATTERNS = list(PATTERNS)[:7]
"""To save time, only the server also gets the other patterns and `Window`."""
_POOL_PATTERNS = "equal", "one is 3 times slower", "one is 10 times slower"
_BATCHES_PER_WORKER = 60
_SECONDS = 0.03


def compare(column: str, patterns: Collection[str], batches_per_worker: int, seconds: float) -> list[Figure]:
    """Return the speedups over waiting for all, in one of `PLACES`."""
    name, num_workers = PLACES[column]
    figures = []
    ways = _WAYS if name == "server" else {AUTO: _WAYS[AUTO]}
    with open_place(name, num_workers) as place:
        time_epoch(place, Job("equal", num_workers, 5 * num_workers, seconds), _WAYS[AUTO])  # This warms up.
        for pattern in patterns:
            job = Job(pattern, num_workers, batches_per_worker * num_workers, seconds)
            waiting = time_epoch(place, job, WAITING_FOR_ALL)
            for label, way in ways.items():
                figures.append(Figure(column, waiting / time_epoch(place, job, way), case=pattern, corner=label))
    return figures


def compare_pool(patterns: Collection[str], batches_per_worker: int, seconds: float) -> list[Figure]:
    """Return a pool's speedups over four threads that wait for all."""
    figures = []
    with open_place("threads", 4) as place:
        for pattern in patterns:
            job = Job(pattern, 4, 4 * batches_per_worker, seconds)
            speedup = time_epoch(place, job, WAITING_FOR_ALL) / time_pool(job, 3)
            figures.append(Figure("3 batches in a step", speedup, case=pattern, corner=POOL))
    return figures


def run(options: Options) -> Report:
    size = _BATCHES_PER_WORKER // 4 if options.quick else _BATCHES_PER_WORKER
    has_ray = importlib.util.find_spec("ray") is not None
    figures = []
    for column, (name, _) in PLACES.items():
        if name != "Ray" or has_ray:
            figures += compare(column, PATTERNS if name == "server" else _MAIN_PATTERNS, size, _SECONDS)
    figures.sort(key=lambda figure: figure.corner != AUTO)
    figures += compare_pool(_POOL_PATTERNS, size, _SECONDS)
    data = {"batches_per_worker": size, "seconds_per_batch": _SECONDS}
    return Report("Epochs with lagging workers: speedup over waiting for all", [figures_tables(figures)], figures, data)
