"""`gradquorum bench`: measures the cost of accumulating gradients of a given size on this machine."""

from __future__ import annotations

import math
import time
from dataclasses import dataclass
from itertools import cycle
from typing import Any

import click
import numpy as np
import numpy.typing as npt

import gradquorum as gq
from gradquorum.cli.launch import count_workers, describe_workers, launch_workers, open_place, worker_options
from gradquorum.core.engine import engine_name

_MAX_BYTES = 2**32  # The limit for the total size of one round's gradients.
_BYTES_PER_WORKER = 2**26  # Each worker cycles through this much data, so that it does not all fit in the CPU cache.
_MAX_GRADIENTS_PER_WORKER = 16


@click.command(short_help="Measure the cost of averaging gradients on this machine.")
@worker_options
@click.option(
    "--ids",
    type=click.IntRange(1, 10**8),
    default=4096,
    show_default=True,
    help="Number of ids in a gradient. As in a real batch, they are unsorted, and frequent ids repeat.",
)
@click.option("--dim", type=click.IntRange(1, 10**6), default=64, show_default=True, help="Elements per row.")
@click.option("--table", type=click.IntRange(1, 2**62), default=10**6, show_default=True, help="Rows in the table.")
@click.option(
    "--dtype",
    type=click.Choice(["float16", "float32", "float64"]),
    default="float32",
    show_default=True,
    help="Data type of the gradients.",
)
@click.option("--seconds", type=click.IntRange(1, 600), default=3, show_default=True, help="How long to measure.")
def bench(
    *,
    workers: int | None,
    processes: int | None,
    on_ray: bool,
    ids: int,
    dim: int,
    table: int,
    dtype: str,
    seconds: int,
) -> None:
    """Measure the cost of averaging gradients, with workers that only send random gradients in a loop.

    A round collects one gradient from every worker, and averages them. If a round is much shorter than the time that
    your workers need to compute a gradient, the accumulator will not slow down your training.
    """
    number = count_workers(workers, processes, on_ray)
    num_bytes = ids * dim * np.dtype(dtype).itemsize
    if number * num_bytes > _MAX_BYTES:
        words = f"{number} gradients of {ids:,} x {dim:,} take {number * num_bytes / 2**30:,.1f} GiB; the limit is 4"
        raise click.BadParameter(words, param_hint="'--ids'")
    size = f"{ids:,} x {dim:,} {dtype} ({num_bytes / 1e6:,.2f} MB)"
    # `place` is None for threads, a `gq.Server` for processes, and "ray" for Ray actors.
    with open_place(processes, on_ray) as place:
        click.echo(f"{describe_workers(number, place)}; gradients of {size}; {engine_name} engine")
        acc = gq.SparseConditionalAccumulator(dtype, (table, dim), target=place or "local")
        senders = [_Sender(name, acc, (ids, dim), table) for name in range(number)]
        ends = []
        with launch_workers(senders, place, acc, seconds) as seconds_of_applies:
            start = time.perf_counter()
            for _ in acc.rounds(number):
                ends.append(time.perf_counter())
    if not ends:
        raise click.ClickException(f"no round finished within {seconds} s; increase --seconds, or reduce --ids")
    click.echo(f"{'':18}{'median':>12}{'99 %':>12}")
    _print_times("a worker's apply", np.concatenate(seconds_of_applies))
    _print_times("a round", np.diff([start, *ends]))
    rounds_per_second = len(ends) / (ends[-1] - start)
    gradients_per_second = rounds_per_second * number
    click.echo(
        f"{rounds_per_second:,.0f} rounds/s, {gradients_per_second:,.0f} gradients/s, "
        f"{gradients_per_second * num_bytes / 1e6:,.0f} MB/s"
    )


def _print_times(what: str, seconds: npt.NDArray[np.float64]) -> None:
    middle, high = np.percentile(seconds, [50, 99]) * 1000
    click.echo(f"{what:18}{middle:>9.3f} ms{high:>9.3f} ms")


@dataclass(frozen=True)
class _Sender:
    """A worker that only sends gradients of shape `[num_ids, dim]` for a table with `table` rows."""

    name: int
    accumulator: gq.SparseConditionalAccumulator
    shape: tuple[int, int]
    table: int

    def __call__(self) -> npt.NDArray[np.float64]:
        """Submit one gradient per step until the accumulator is closed. Return each `apply_grad`'s time in seconds."""
        rng = np.random.default_rng(self.name)
        gradients = self._gradients(rng)
        seconds = []
        with self.accumulator.worker(self.name) as worker:
            for _, (indices, values) in zip(worker, cycle(gradients), strict=False):
                start = time.perf_counter()
                worker.apply_grad(indices, values)  # With `wait=True`, the time would include the rest of the round.
                seconds.append(time.perf_counter() - start)
        return np.array(seconds)

    def _gradients(self, rng: np.random.Generator) -> list[tuple[npt.NDArray[np.int64], npt.NDArray[Any]]]:
        """Return random gradients whose ids are log-uniform, like the frequency ranks of words in a text."""
        dtype = self.accumulator.dtype
        number = min(max(_BYTES_PER_WORKER // (math.prod(self.shape) * dtype.itemsize), 1), _MAX_GRADIENTS_PER_WORKER)
        return [
            (
                (self.table ** rng.random(self.shape[0])).astype(np.int64) - 1,
                rng.random(self.shape, np.float32).astype(dtype, copy=False),
            )
            for _ in range(number)
        ]
