"""`explain`: how many steps of each table were quick, and why the others were not."""

from __future__ import annotations

import dataclasses
import math
import os
from collections import Counter, defaultdict
from collections.abc import Sequence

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

    def _lines(self) -> list[str]:
        if not self.num_quick_steps:
            return f"every step on all rows: {self.reason or FIRST_STEP}".split("\n")
        share = f"{100 * self.touched_share:.2g}" if self.touched_share < 0.1 else f"{100 * self.touched_share:.0f}"
        lines = [f"{_counted(self.num_quick_steps, 'step')} on the touched rows only ({share} % of the rows)"]
        num_slow_steps = self.num_steps - self.num_quick_steps
        if self.reason and num_slow_steps > self.num_steps / 10:
            lines += f"{num_slow_steps:,} on all rows: {self.reason}".split("\n")
        return lines


@dataclasses.dataclass(frozen=True, repr=False)
class Explanation:
    """What `explain` returns. It prints as a few lines.

    Attributes:
        tables: those that count most come first.
        has_stepped: whether `enable` has seen a step of an optimizer, with or without tables.
        is_enabled: whether `enable` is in force.
    """

    tables: tuple[TableReport, ...]
    has_stepped: bool
    is_enabled: bool = True

    def __repr__(self) -> str:
        if not (self.tables or self.has_stepped or self.is_enabled):
            return "gradquorum: no sparsified table has been stepped, and enable is off"
        if not self.tables:
            return f"gradquorum: nothing was sped up, because {_NO_TABLE if self.has_stepped else _NO_STEP}"
        num_steps = max(table.num_steps for table in self.tables)
        lines = [f"gradquorum: {_counted(len(self.tables), 'table')}, {_counted(num_steps, 'step')}"]
        shown, others = self.tables[:_MOST_LINES], self.tables[_MOST_LINES:]
        names = [printable(table.name) for table in shown]
        shapes = [" x ".join(f"{size:,}" for size in table.shape) for table in shown]
        for name, shape, table in zip(names, shapes, shown, strict=True):
            head = f"  {name:{max(map(len, names))}}   {shape:>{max(map(len, shapes))}}   "
            for line in table._lines():  # noqa: SLF001
                lines.append(head + printable(line))
                head = " " * len(head)
        if others:
            num_quick = sum(2 * table.num_quick_steps > table.num_steps for table in others)
            lines.append(f"  and {len(others):,} more, of which {num_quick:,} mostly stepped on the touched rows only")
        return "\n".join(lines)


_NO_TABLE = "no optimizer had a large embedding table of float32 or float64 on the CPU"
_NO_STEP = (
    "no step of torch.optim's Adam, AdamW, Adagrad, SGD or SparseAdam was seen; fastai and Keras have optimizers of "
    "their own"
)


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
        self.clear()

    def clear(self) -> None:
        """Forget everything."""
        self.counts: dict[tuple[str, tuple[int, ...]], _Counts] = defaultdict(_Counts)
        self.has_stepped = False

    def count_quick_step(self, name: str, shape: tuple[int, ...], num_touched: int) -> None:
        """Note a step on so many rows."""
        counts = self.counts[name, shape]
        counts.num_quick_steps += 1
        counts.num_touched += num_touched

    def count_slow_step(self, name: str, shape: tuple[int, ...], reason: str) -> None:
        """Note a step on all rows. A second line of the reason is advice."""
        self.counts[name, shape].reasons[reason] += 1


ledger = Ledger()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=ledger.clear)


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
    explanation = Explanation(tuple(tables), ledger.has_stepped, ledger.is_enabled)
    if clear:
        ledger.clear()
    return explanation
