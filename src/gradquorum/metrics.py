"""Prometheus metrics for the accumulators in a server process (`gradquorum.Server`). Requires the ``metrics`` extra."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any, TypeVar

try:
    from prometheus_client import Metric
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "gradquorum.metrics needs the 'metrics' extra; install it with: pip install prometheus-client", name=error.name
    ) from error
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from gradquorum.core.errors import ClosedError, UnavailableError
from gradquorum.core.inputs.arguments import check_count
from gradquorum.core.rounds.records import Overview
from gradquorum.core.rounds.stats import Stats, WorkerStats, summarize
from gradquorum.core.values.text import from_worker, printable, worker_label
from gradquorum.targets.interface import PRIVATE
from gradquorum.targets.server.client.session import connect_to, fetch_status
from gradquorum.targets.status import AccumulatorStatus, Status

__all__ = ["ServerCollector"]

T = TypeVar("T")

_UP = "Whether the server answers."
_RESTORE_FAILED = "Whether the accumulator has a checkpoint that could not be restored."
_OTHERS = "(other)"
"""The ``worker`` label of all workers that are not listed by name. No other label starts with a parenthesis."""

# Each dict maps a metric's name to its help text, and to a function that reads its value (None omits the sample).
# A metric whose name ends in _total is a counter.
_OVERVIEW_METRICS: dict[str, tuple[str, Callable[[Overview], int | None]]] = {
    "step": ("Global step of the accumulator.", lambda overview: overview.step),
    "published_step": ("Step whose parameters workers may read.", lambda overview: overview.published_step),
    "accumulated_gradients": ("Gradients in the current round.", lambda overview: overview.num_gradients),
    "required_gradients": ("Quorum of the oldest waiting take_grad call.", lambda overview: overview.num_required),
    "live_workers": ("Named workers that have joined and not left.", lambda overview: len(overview.workers)),
    "missing_workers": ("Workers without a gradient in the current round.", lambda overview: len(overview.missing)),
    "undelivered_rounds": (
        "Completed rounds not yet returned by take_grad.",
        lambda overview: overview.num_undelivered,
    ),
    "held_bytes": ("Memory of all gradients not yet returned by take_grad.", lambda overview: overview.num_bytes),
    "taken_gradients_total": ("Gradients in all rounds that were taken.", lambda overview: overview.num_taken_ever),
    "stale_gradients_total": ("Gradients dropped as stale.", lambda overview: overview.num_stale_ever),
}
_SAVE_METRICS: dict[str, tuple[str, Callable[[AccumulatorStatus], int]]] = {
    "save_failing": ("Whether the accumulator's last save failed.", lambda status: int(bool(status.save_error))),
    "failed_saves_total": ("Failed saves of the accumulator.", lambda status: status.num_failed_saves),
}
_TIME_METRICS: dict[str, tuple[str, Callable[[Stats], float]]] = {
    "wait_seconds_total": ("Time that take_grad waited for a quorum.", lambda stats: stats.wait_seconds),
    "merge_seconds_total": ("Time from reaching a quorum to returning the mean.", lambda stats: stats.merge_seconds),
    "update_seconds_total": ("Time from returning a mean to publishing a step.", lambda stats: stats.update_seconds),
}
_WORKER_METRICS: dict[str, tuple[str, Callable[[WorkerStats], float | None]]] = {
    "median_delay_seconds": (
        "Median time from publishing a step to receiving the worker's gradient.",
        lambda worker: worker.median_delay,
    ),
    "p95_delay_seconds": (
        "95th percentile of the time from publishing a step to receiving the worker's gradient.",
        lambda worker: worker.p95_delay,
    ),
    "last_heard_seconds": ("Time since the worker's last gradient.", lambda worker: worker.last_heard),
}


class ServerCollector(Collector):  # type: ignore[misc] # mypy skips prometheus_client
    """A prometheus_client collector for the accumulators on a server.

    Each metric's name starts with ``gradquorum_``. Despite its name, the label ``round`` holds the accumulator's
    `shared_name`, by which clients find it on the server. Unprintable characters are escaped. Accumulators without a
    shared name are omitted. ``gradquorum_up`` has no label, and is 0 while the server does not respond. A registry can
    hold only one `ServerCollector`, so use one registry per server.

    Args:
        address: the path of the server's socket (`Server.address`).
        authkey: the server's `authkey`. None reads the key from the file next to the socket.
        max_workers: the number of workers per accumulator that get their own ``worker`` label, in order of arrival.
            Gradients from later workers, and gradients sent without a worker name, are counted under ``(other)``.

    Raises:
        InvalidArgumentError: `address` is not a path, `authkey` is invalid, or `max_workers` is below 1.
        UnavailableError: no server is running at `address`, or the key is wrong.

    Threads:
        Thread-safe. Each scrape queries the server, which replies immediately even while `take_grad` is blocked.

    Example:
        >>> import gradquorum as gq
        >>> from gradquorum.metrics import ServerCollector
        >>> from prometheus_client import CollectorRegistry, start_http_server
        >>> with gq.Server() as server:
        ...     acc = server.accumulator("float32", (5, 1), "emb")
        ...     receipt = acc.apply_grad([3], [[1.0]])
        ...     registry = CollectorRegistry()
        ...     registry.register(ServerCollector(server.address))  # then: start_http_server(9100, registry=registry)
        ...     registry.get_sample_value("gradquorum_accumulated_gradients", {"round": "emb"})
        1
    """

    def __init__(
        self, address: str | os.PathLike[str], authkey: bytes | None = None, *, max_workers: int = 100
    ) -> None:
        self._max_workers = check_count("max_workers", max_workers)
        self._address = connect_to(address, authkey)

    def describe(self) -> Iterator[Metric]:
        """Return the metrics without values, so that a registry can learn their names."""
        yield GaugeMetricFamily("gradquorum_up", _UP)
        yield from _families(Status({}, {}), self._max_workers)

    def collect(self) -> Iterator[Metric]:
        """Query the server and return the metrics."""
        try:
            status = fetch_status(self._address)
        except (UnavailableError, ClosedError):
            yield GaugeMetricFamily("gradquorum_up", _UP, value=0)
            return
        yield GaugeMetricFamily("gradquorum_up", _UP, value=1)
        yield from _families(status, self._max_workers)


def _families(status: Status, max_workers: int) -> Iterator[Metric]:
    """Convert a server's status to Prometheus metric families."""
    named = {name: seen for name, seen in status.accumulators.items() if not name.startswith(PRIVATE)}
    accumulators = {(printable(name),): seen for name, seen in named.items()}
    stats = {labels: summarize(seen.recording) for labels, seen in accumulators.items()}
    yield from _tabulate(
        "", _OVERVIEW_METRICS, {labels: seen.overview for labels, seen in accumulators.items()}, ["round"]
    )
    yield from _tabulate("", _SAVE_METRICS, accumulators, ["round"])
    yield from _tabulate("", _TIME_METRICS, stats, ["round"])
    failed = dict.fromkeys(accumulators, 0) | {(printable(name),): 1 for name in status.unavailable}
    yield _family("restore_failed", _RESTORE_FAILED, ["round"], failed)

    workers = {}
    for (label,), seen in accumulators.items():
        by_name = stats[label,].workers
        for record in seen.recording.workers[:max_workers]:  # Workers are in order of arrival, so labels are stable.
            name = from_worker(record.name)
            workers[label, worker_label(name)] = by_name[name]
    yield from _tabulate("worker_", _WORKER_METRICS, workers, ["round", "worker"])
    for kind in ("accepted", "stale"):
        counts = {(label, _OTHERS): getattr(totals, kind) for (label,), totals in stats.items()}
        for labels, worker in workers.items():
            counts[labels] = getattr(worker, kind)
            counts[labels[0], _OTHERS] -= counts[labels]
        yield _family(f"worker_{kind}_gradients_total", f"The worker's {kind} gradients.", ["round", "worker"], counts)


def _tabulate(
    prefix: str,
    metrics: Mapping[str, tuple[str, Callable[[T], float | None]]],
    sources: Mapping[Any, T],
    labels: list[str],
) -> Iterator[Metric]:
    """Yield a family for each metric, with one sample per entry of `sources`, which is keyed by label values."""
    for name, (help_text, value_of) in metrics.items():
        yield _family(prefix + name, help_text, labels, {key: value_of(source) for key, source in sources.items()})


def _family(name: str, help_text: str, labels: list[str], samples: Mapping[Any, float | None]) -> Metric:
    kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
    family = kind(f"gradquorum_{name}", help_text, labels=labels)
    for key, value in samples.items():
        if value is not None:
            family.add_metric(key, value)
    return family
