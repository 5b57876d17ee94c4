"""Prometheus metrics of the rounds in a server. Needs the extra ``metrics``."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping

from prometheus_client import Metric
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.registry import Collector

from gradquorum.core.errors import ClosedError, UnavailableError
from gradquorum.core.rounds.records import Overview
from gradquorum.targets.interface import PRIVATE
from gradquorum.targets.process.client.session import connect_to, fetch_overviews

__all__ = ["ServerCollector"]

_UP = "Whether the server answers."
_GAUGES: dict[str, tuple[str, Callable[[Overview], int | None]]] = {
    "step": ("Global step of the round.", lambda overview: overview.step),
    "published_step": ("Step whose parameters workers may read.", lambda overview: overview.published_step),
    "accumulated_gradients": ("Gradients in the open round.", lambda overview: overview.num_gradients),
    "required_gradients": ("Gradients that the oldest waiting take needs.", lambda overview: overview.num_required),
    "live_workers": ("Named workers that have joined and not left.", lambda overview: len(overview.workers)),
    "missing_workers": ("Those without a gradient in the open round.", lambda overview: len(overview.missing)),
    "undelivered_rounds": ("Rounds that wait for the next take.", lambda overview: overview.num_undelivered),
    "held_bytes": ("Memory of all gradients that no take has received.", lambda overview: overview.num_bytes),
}
_COUNTERS: dict[str, tuple[str, Callable[[Overview], int]]] = {
    "taken_gradients": ("Gradients in all rounds that were taken.", lambda overview: overview.num_taken_ever),
    "stale_gradients": ("Gradients dropped as stale.", lambda overview: overview.num_stale_ever),
}


class ServerCollector(Collector):  # type: ignore[misc] # mypy skips its package
    """A prometheus_client collector for the rounds of a server.

    Each metric begins with ``gradquorum_`` and has the label ``round``, the round's shared name. Rounds that nobody has
    named are left out. ``gradquorum_up`` has no label: it is 0 while the server does not answer. A registry can hold
    one such collector; for a second server make a second registry.

    Args:
        address: path of the server's socket (`Server.address`).
        authkey: the `authkey` of the server; None uses the key in the file beside the socket.

    Raises:
        InvalidArgumentError: the address is not a path, or the key is not a key.
        UnavailableError: there is no server, or it has another key.

    Threads:
        Any. The server is asked each time that the metrics are read; it answers at once, whatever its rounds wait for.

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

    def __init__(self, address: str | os.PathLike[str], authkey: bytes | None = None) -> None:
        self._address = connect_to(address, authkey)

    def describe(self) -> Iterator[Metric]:
        """Return the metrics without their values; a registry wants to know the names."""
        yield GaugeMetricFamily("gradquorum_up", _UP)
        yield from _families({})

    def collect(self) -> Iterator[Metric]:
        """Ask the server and return the metrics."""
        try:
            rounds = fetch_overviews(self._address)
        except (UnavailableError, ClosedError):
            yield GaugeMetricFamily("gradquorum_up", _UP, value=0)
            return
        yield GaugeMetricFamily("gradquorum_up", _UP, value=1)
        yield from _families(rounds)


def _families(rounds: Mapping[str, Overview]) -> Iterator[Metric]:
    named = [(_label(name), overview) for name, overview in rounds.items() if not name.startswith(PRIVATE)]
    for kind, metrics in ((GaugeMetricFamily, _GAUGES), (CounterMetricFamily, _COUNTERS)):
        for name, (words, value_of) in metrics.items():
            family = kind(f"gradquorum_{name}", words, labels=["round"])
            for label, overview in named:
                value = value_of(overview)
                if value is not None:
                    family.add_metric([label], value)
            yield family


def _label(name: str) -> str:
    """Return a name as text that UTF-8 can hold, as the format of metrics demands."""
    return name.encode(errors="backslashreplace").decode()
