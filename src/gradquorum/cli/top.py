"""`gradquorum top`: a live view of the accumulators and workers of a server or a Ray cluster.

In the JSON output, the field `rounds` has one entry per accumulator.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import sys
import time
from collections.abc import Callable, Collection, Iterator
from pathlib import Path
from typing import Any

import click
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from gradquorum.cli.paths import LocalPath
from gradquorum.cli.serve import read_key
from gradquorum.core.errors import GradQuorumError
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.stats import short_label, summarize, table_lines
from gradquorum.core.system.support import require_ray
from gradquorum.core.values.text import in_digits, printable
from gradquorum.targets.interface import PRIVATE
from gradquorum.targets.status import AccumulatorStatus, Status

_REFRESH_SECONDS = 1.0
_MAX_NAMES = 8
"""The maximum number of worker names in one cell."""
_WIDE = 1000
"""The output width if there is no terminal. It is large, so that each accumulator fits on one line."""
_LINES_PER_ACCUMULATOR = 8
"""The number of screen lines that an accumulator needs in addition to its workers' lines."""


@click.command(short_help="Show which worker is slow, and what each accumulator waits for.")
@click.option(
    "--address",
    type=click.Path(),
    required=True,
    metavar="PATH|ray",
    help="Address of the server, or ray for the running Ray cluster (the one at RAY_ADDRESS, if that is set).",
)
@click.option(
    "--authkey-file",
    type=LocalPath(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="File with the server's key, if the key is not stored next to its socket.",
)
@click.option(
    "--once", is_flag=True, help="Print the status once. This is the default if the output is not a terminal."
)
@click.option("--json", "as_json", is_flag=True, help="Print the full status once, as JSON.")
def top(address: str, authkey_file: Path | None, once: bool, as_json: bool) -> None:
    """Show the accumulators of a server or a Ray cluster, and their workers, until Ctrl-C.

    The slowest workers are listed first. A worker's delay starts when the parameters of a step are ready, and ends when
    the worker's gradient for that step arrives.
    """
    console = Console(highlight=False, width=None if sys.stdout.isatty() else _WIDE)
    try:
        with _watching(address, authkey_file) as fetch:
            if as_json:
                click.echo(json.dumps(_as_json(fetch()), indent=2))
            elif once or not console.is_terminal:
                console.print(_screen(fetch(), None))
            else:
                with Live(console=console, auto_refresh=False) as live:
                    while True:
                        live.update(_screen(fetch(), console.height), refresh=True)
                        time.sleep(_REFRESH_SECONDS)
    except GradQuorumError as error:
        raise click.ClickException(str(error)) from None


@contextlib.contextmanager
def _watching(address: str, authkey_file: Path | None) -> Iterator[Callable[[], Status]]:
    """Connect to a server or to Ray, and yield a function that fetches the status."""
    if address == "ray" and not Path(address).is_socket():
        from gradquorum.targets.ray.client import status

        require_ray()
        if authkey_file is not None:
            raise click.BadParameter("this option is for a server, not for Ray: omit it", param_hint="'--authkey-file'")
        with status.joined_cluster():
            yield status.fetch_status
    else:
        from gradquorum.targets.server.client.session import connect_to, fetch_status

        yield functools.partial(fetch_status, connect_to(address, read_key(authkey_file)))


def _screen(status: Status, height: int | None) -> RenderableType:
    """Render any errors, a table of accumulators, and their workers. `height` limits the number of workers shown."""
    accumulators = dict(sorted(status.accumulators.items()))
    failures = {name: f"not running: {why}" for name, why in sorted(status.unavailable.items())}
    for name, seen in accumulators.items():
        if seen.save_error is not None:
            failures[name] = f"SAVES FAIL ({seen.num_failed_saves} so far): {seen.save_error}"
    parts: list[RenderableType] = [
        Text(f"{_accumulator_label(name)}: {printable(words)}", "bold red") for name, words in failures.items()
    ]
    parts.append(_table(accumulators))
    max_workers = None if height is None else max((height - 2) // max(len(accumulators), 1) - _LINES_PER_ACCUMULATOR, 3)
    for name, seen in accumulators.items():
        first, *others = table_lines(summarize(seen.recording), max_workers)
        if seen.num_failed_saves and seen.save_error is None:
            first += f"; {seen.num_failed_saves} earlier saves failed"
        if seen.num_direct is not None:
            first += f"; direct connections: {seen.num_direct}" if seen.num_direct else "; calls go through Ray"
        parts.append(Text.assemble("\n", (_accumulator_label(name), "bold"), f": {first}"))
        parts += [Text(line, no_wrap=True) for line in others]
    return Group(*parts)


def _table(accumulators: dict[str, AccumulatorStatus]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for heading in ("name", "step", "gradients", "workers", "missing", "stale", "undelivered", "memory"):
        table.add_column(heading, justify="left" if heading in ("name", "missing") else "right")
    for name, status in accumulators.items():
        seen = status.overview
        out = "" if seen.published_step == seen.step else f" ({seen.published_step} is published)"
        table.add_row(
            Text(_accumulator_label(name)),  # rich would parse a plain string as markup.
            f"{seen.step}{out}",
            str(seen.num_gradients) if seen.num_required is None else f"{seen.num_gradients} of {seen.num_required}",
            str(len(seen.workers)),
            Text(_names(seen.missing)),
            str(seen.num_stale_ever),
            str(seen.num_undelivered),
            f"{seen.num_bytes / 2**20:.1f} MiB",
        )
    return table


def _accumulator_label(name: str) -> str:
    return "(unnamed)" if name.startswith(PRIVATE) else printable(name)


def _names(workers: Collection[Worker]) -> str:
    more = len(workers) - _MAX_NAMES
    names = ", ".join(map(short_label, list(workers)[:_MAX_NAMES]))
    return f"{names} and {more} more" if more > 0 else names


def _as_json(status: Status) -> dict[str, Any]:
    accumulators = {name: _accumulator_as_json(seen) for name, seen in sorted(status.accumulators.items())}
    return {"rounds": accumulators, "unavailable": status.unavailable}


def _accumulator_as_json(status: AccumulatorStatus) -> dict[str, Any]:
    seen, stats = status.overview, summarize(status.recording)
    figures = dataclasses.asdict(stats)
    workers = [{**worker, "name": _json_name(worker["name"])} for worker in figures.pop("ranking")]
    return {
        "step": seen.step,
        "published_step": seen.published_step,
        "num_accumulated": seen.num_gradients,
        "num_required": seen.num_required,
        "num_undelivered": seen.num_undelivered,
        "held_bytes": seen.num_bytes,
        "missing": [_json_name(worker) for worker in seen.missing],
        "num_failed_saves": status.num_failed_saves,
        "save_error": status.save_error,
        "num_direct_connections": status.num_direct,
        **figures,
        "stale_share": stats.stale_share,
        "slowest": None if stats.slowest is None else _json_name(stats.slowest.name),
        "workers": workers,
    }


def _json_name(worker: Worker) -> Worker:
    """Return a worker's name for JSON. An integer that JSON parsers would round becomes a string."""
    return in_digits(worker) if isinstance(worker, int) and abs(worker) > 2**53 else worker
