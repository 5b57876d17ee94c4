"""What the reports for PyTorch and Keras share: their layout, and when they are printed."""

from __future__ import annotations

import atexit
import functools
import multiprocessing
import multiprocessing.util
from collections.abc import Callable, Iterator, Sequence

from gradquorum.core.values.text import printable
from gradquorum.launcher import notes

MAX_LISTED_TABLES = 10
"""A report lists at most this many tables, and summarizes the rest in one line."""


@functools.cache
def call_at_exit(report: Callable[[], None]) -> None:
    """Call a function when this process or a forked child exits, except under `--quiet`. It may be called twice."""

    def register_in_child(_: object = None) -> None:
        multiprocessing.util.Finalize(None, report, exitpriority=0)

    if notes.has_option("--quiet"):
        return
    atexit.register(report)
    # A child of `multiprocessing` may skip `atexit` hooks. It runs only the finalizers that it has registered itself.
    multiprocessing.util.register_after_fork(report, register_in_child)
    if multiprocessing.parent_process() is not None:
        register_in_child()


def aligned(tables: Sequence[tuple[str, Sequence[int], Sequence[str]]]) -> Iterator[str]:
    """Yield each table's name, shape and lines of text in three columns."""
    names = [printable(name) for name, _, _ in tables]
    shapes = [" x ".join(f"{size:,}" for size in shape) for _, shape, _ in tables]
    for name, shape, (_, _, lines) in zip(names, shapes, tables, strict=True):
        head = f"  {name:{max(map(len, names))}}   {shape:>{max(map(len, shapes))}}   "
        for line in lines:
            yield head + printable(line)
            head = " " * len(head)


def counted(number: int, noun: str) -> str:
    """Return a number with its noun, such as "2 tables"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
