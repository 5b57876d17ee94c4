"""`gradquorum top`: a live view of the rounds of a server."""

from __future__ import annotations

import sys
import time
from collections.abc import Collection
from pathlib import Path

import click
from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

from gradquorum.cli.serve import read_key
from gradquorum.core.errors import GradQuorumError
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.records import Overview
from gradquorum.targets.interface import PRIVATE

_EVERY_SECONDS = 1.0
_MAX_NAMES = 8
"""Most worker names in one cell."""
_WIDE = 1000
"""Width without a terminal, so that each round fits on one line."""


@click.command(short_help="Show what the rounds of a server wait for.")
@click.option("--address", type=click.Path(), required=True, metavar="PATH", help="Address of the server.")
@click.option(
    "--authkey-file",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="File with the server's key, if that is not the one beside its socket.",
)
@click.option("--once", is_flag=True, help="Look once; also done where the output is no terminal.")
def top(address: str, authkey_file: Path | None, once: bool) -> None:
    """Show the rounds of a server until Ctrl-C: how many gradients each has and needs, and who has sent none yet."""
    from gradquorum.targets.process.client.session import connect_to, fetch_overviews

    console = Console(highlight=False, width=None if sys.stdout.isatty() else _WIDE)
    try:
        path = connect_to(address, read_key(authkey_file))
        if once or not console.is_terminal:
            console.print(_table(fetch_overviews(path)))
            return
        with Live(console=console, auto_refresh=False) as live:
            while True:
                live.update(_table(fetch_overviews(path)), refresh=True)
                time.sleep(_EVERY_SECONDS)
    except GradQuorumError as error:
        raise click.ClickException(str(error)) from None


def _table(rounds: dict[str, Overview]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="bold")
    for heading in ("round", "step", "gradients", "workers", "missing", "stale", "undelivered", "memory"):
        table.add_column(heading, justify="left" if heading in ("round", "missing") else "right")
    for name, seen in sorted(rounds.items()):
        out = "" if seen.published_step == seen.step else f" ({seen.published_step} is out)"
        table.add_row(
            "(unnamed)" if name.startswith(PRIVATE) else _shown(name),
            f"{seen.step}{out}",
            str(seen.num_gradients) if seen.num_required is None else f"{seen.num_gradients} of {seen.num_required}",
            str(len(seen.workers)),
            _names(seen.missing),
            str(seen.num_stale),
            str(seen.num_undelivered),
            f"{seen.num_bytes / 2**20:.1f} MiB",
        )
    return table


def _names(workers: Collection[Worker]) -> Text:
    more = len(workers) - _MAX_NAMES
    names = Text(", ").join([_shown(str(worker)) for worker in list(workers)[:_MAX_NAMES]])
    return names + f" and {more} more" if more > 0 else names


def _shown(name: str) -> Text:
    """Return a name without markup, escaped if it has control characters."""
    return Text(name if name.isprintable() else ascii(name))
