"""`explain`: how many steps of each table were quick, and why the others were not."""

from __future__ import annotations

import dataclasses
import math
import os
from collections import Counter, defaultdict
from collections.abc import Sequence

from gradquorum.core.system.forks import at_fork
from gradquorum.core.values.text import printable

_MOST_LINES = 10
"""The report lists so many tables, and counts the others."""
FIRST_STEP = "a table's first step always does"
"""A reason for a step on all rows that nobody needs to be told."""


@dataclasses.dataclass(frozen=True)
class TableReport:
    """The steps of one table. Those of one name and shape count together, as in a search over many models.

    Attributes:
        name: its name in its model.
        shape: its rows and their width.
        num_steps: how often an optimizer has stepped it.
        num_quick_steps: how many of those steps went over the touched rows only.
        touched_share: the mean share of the rows that a quick step has touched.
        reason: the most frequent cause of the other steps, or None.
    """

    name: str
    shape: tuple[int, ...]
    num_steps: int
    num_quick_steps: int
    touched_share: float
    reason: str | None


@dataclasses.dataclass(frozen=True, repr=False)
class Explanation:
    """What `explain` returns. It prints as a few lines.

    Attributes:
        tables: those that count most come first.
        has_stepped: whether `enable` has seen a step of an optimizer, with or without tables.
        reason: why there is no table, or None if there is one.
    """

    tables: tuple[TableReport, ...]
    has_stepped: bool
    reason: str | None

    def __repr__(self) -> str:
        if self.reason is not None:
            return f"gradquorum: nothing was sped up, because {printable(self.reason)}"
        num_steps = max(table.num_steps for table in self.tables)
        lines = [f"gradquorum: {_counted(len(self.tables), 'table')}, {_counted(num_steps, 'step')}"]
        shown, others = self.tables[:_MOST_LINES], self.tables[_MOST_LINES:]
        names = [printable(table.name) for table in shown]
        shapes = [" x ".join(f"{size:,}" for size in table.shape) for table in shown]
        advised: set[str | None] = set()
        for name, shape, table in zip(names, shapes, shown, strict=True):
            head = f"  {name:{max(map(len, names))}}   {shape:>{max(map(len, shapes))}}   "
            for line in _describe(table, with_advice=table.reason not in advised):
                lines.append(head + printable(_without_folders(line)))
                head = " " * len(head)
            advised.add(table.reason)
        if others:
            num_quick = sum(2 * table.num_quick_steps > table.num_steps for table in others)
            lines.append(f"  and {len(others):,} more, of which {num_quick:,} mostly stepped on the touched rows only")
        return "\n".join(lines)


_NO_TABLE = "no optimizer had a large embedding table of float32 or float64 on the CPU"
_NO_STEP = (
    "no step of torch.optim's Adam, AdamW, Adagrad, SGD or SparseAdam was seen; fastai and Keras have optimizers of "
    "their own"
)


def _describe(table: TableReport, with_advice: bool) -> list[str]:
    cause, *advice = (table.reason or FIRST_STEP).split("\n")
    if not with_advice:
        advice = []
    if not table.num_quick_steps:
        return [f"every step on all rows: {cause}", *advice]
    percent = 100 * table.touched_share
    share = f"{percent:.2g}" if percent < 10 else f"{percent:.0f}"
    lines = [f"{_counted(table.num_quick_steps, 'step')} on the touched rows only ({share} % of the rows)"]
    num_slow_steps = table.num_steps - table.num_quick_steps
    if table.reason and num_slow_steps > 2 + table.num_steps / 10:
        lines += [f"{num_slow_steps:,} on all rows, mostly because {cause}", *advice]
    return lines


def _without_folders(line: str) -> str:
    """Shorten the place at the end of a line to its path in an installed package, or else to its file's name."""
    words, at, place = line.partition(" at ")
    _, packages, within = place.rpartition(f"-packages{os.sep}")
    return words + at + (within if packages else os.path.basename(place))


def _counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


@dataclasses.dataclass
class _Counts:
    num_quick_steps: int = 0
    num_touched: int = 0
    reasons: Counter[str] = dataclasses.field(default_factory=Counter)

    def report(self, name: str, shape: Sequence[int]) -> TableReport:
        reason = next((reason for reason, _ in self.reasons.most_common() if reason != FIRST_STEP), None)
        share = self.num_touched / max(1, self.num_quick_steps * shape[0])
        num_steps = self.num_quick_steps + self.reasons.total()
        return TableReport(name, tuple(shape), num_steps, self.num_quick_steps, share, reason)


class Ledger:
    """The counts of one process. It knows tables by name and shape, so it keeps none alive."""

    def __init__(self) -> None:
        self.is_enabled = False
        """Whether `enable` is in force."""
        self.failure: str | None = None
        """The error with which `enable` has given up."""
        self.clear()

    def clear(self) -> None:
        """Forget everything."""
        self.counts: dict[tuple[str, tuple[int, ...]], _Counts] = defaultdict(_Counts)
        self.has_stepped = False

    def why_empty(self) -> str:
        """Return the likeliest reason why no step of a table was counted."""
        if self.failure:
            return f"it could not be switched on: {self.failure}"
        if self.has_stepped:
            return _NO_TABLE
        if self.is_enabled:
            return _NO_STEP
        return "no sparsified table has been stepped; call sparsify(model) or enable()"

    def count_quick_step(self, name: str, shape: tuple[int, ...], num_touched: int) -> None:
        """Note a step on so many rows."""
        counts = self.counts[name, shape]
        counts.num_quick_steps += 1
        counts.num_touched += num_touched

    def count_slow_step(self, name: str, shape: tuple[int, ...], reason: str) -> None:
        """Note a step on all rows. A second line of the reason is advice."""
        self.counts[name, shape].reasons[reason] += 1


ledger = Ledger()
at_fork(after_in_child=ledger.clear)


def explain(*, clear: bool = False) -> Explanation:
    """Say for each table of this process how many steps were quick, and why the others were not.

    It covers the tables of `sparsify` and those that `enable` has found, also after they are gone. Print the result,
    or read its `tables`: each has `name`, `shape`, `num_steps`, `num_quick_steps`, `touched_share` and `reason`.

    Args:
        clear: whether counting starts anew afterwards.

    Example:
        >>> import torch
        >>> from gradquorum.torch import explain, optim, sparsify
        >>> _ = explain(clear=True)
        >>> table = sparsify(torch.nn.Embedding(100_000, 8))
        >>> table(torch.arange(500)).sum().backward()
        >>> optim.SGD(table.parameters()).step()
        >>> explain()
        gradquorum: 1 table, 1 step
          weight   100,000 x 8   1 step on the touched rows only (0.5 % of the rows)
    """
    tables = [counts.report(*key) for key, counts in ledger.counts.copy().items()]
    tables.sort(key=lambda table: -table.num_steps * math.prod(table.shape))
    explanation = Explanation(tuple(tables), ledger.has_stepped, None if tables else ledger.why_empty())
    if clear:
        ledger.clear()
    return explanation
