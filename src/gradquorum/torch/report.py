"""`explain`: how each table was updated, and why some updates were not sparse.

A *sparse* update processes only the rows that have a gradient. A *full* update processes all rows, either in our fused
kernel or in PyTorch's own optimizer. Each table has a `TableLog`, which counts its updates in the global `ledger`.

The report covers the tables that `sparsify(model)` converted or `enable()` found. `enable` hooks into PyTorch's
optimizers and finds the large tables automatically. `gradquorum run` calls `enable`.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import os
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.system.forks import at_fork
from gradquorum.core.values.text import printable
from gradquorum.launcher import notes

_MAX_LISTED_TABLES = 10
"""The report lists at most this many tables, and summarizes the rest in one line."""
_MAX_SAME_NAME = 1024
"""At most this many tables with the same name and shape are tracked separately. This bounds memory in long runs."""
_SAMPLED_STEPS = 16
"""Counting unique ids can take as long as the update itself, so it is done only once per this many steps."""

FIRST_STEP = "a table's first step is never sparse"
"""The reason why Adam's first update is a full update. The report shows it only if a table has no other reason."""
TOUCHES_MOST = "a step touches most of its rows, so there is no gain from sparsity"


@dataclasses.dataclass(frozen=True)
class TableReport:
    """The updates of one table, or of tables with the same name and shape that were trained one after another.

    Attributes:
        name: the table's name in its model.
        shape: the table's shape, `(rows, dim)`.
        num_steps: the number of optimizer updates.
        num_quick_steps: the number of sparse updates, which process only the touched rows.
        touched_share: the mean fraction of the rows that a sparse update touched.
        reason: the most frequent reason why an update was not sparse, or None.
        num_fused_steps: the number of full updates by our fused kernel. PyTorch performed all other full updates.
    """

    name: str
    shape: tuple[int, ...]
    num_steps: int
    num_quick_steps: int
    touched_share: float
    reason: str | None
    num_fused_steps: int = 0


@dataclasses.dataclass(frozen=True)
class ExchangeReport:
    """How much gradient data the ranks of `DistributedDataParallel` exchanged for the tables.

    Attributes:
        num_ranks: the size of the process group.
        num_exchanges: the number of backward passes that we synchronized.
        sent_bytes: the mean bytes that this rank sent per exchange, for the tables only.
        dense_bytes: the mean bytes that an all-reduce of the same tables would send, excluding keyed tables.
        reason: why PyTorch sends whole tables instead, or None.
    """

    num_ranks: int = 0
    num_exchanges: int = 0
    sent_bytes: float = 0.0
    dense_bytes: float = 0.0
    reason: str | None = None

    def __str__(self) -> str:
        if self.reason is not None:
            return f"DistributedDataParallel sends whole tables, because {printable(self.reason)}"
        if not self.num_exchanges:
            return "no backward pass was synchronized; call the DistributedDataParallel module, not the inner model"
        line = f"{_counted(self.num_ranks, 'rank')}: each sends {_megabytes(self.sent_bytes)} in a step"
        return f"{line}, vs. {_megabytes(self.dense_bytes)} in a dense exchange" if self.dense_bytes else line


@dataclasses.dataclass(frozen=True, repr=False)
class Explanation:
    """The result of `explain`. It prints as a short report.

    Attributes:
        tables: one report per table, in descending order of size times number of steps.
        has_stepped: whether any optimizer has stepped under `enable`, even an optimizer that has no tables.
        reason: why `tables` is empty, or None if it is not.
        has_huge_pages: whether ``gradquorum run`` has enabled huge pages in PyTorch.
        exchange: the report of the gradient exchange, or None unless `DistributedDataParallel` has wrapped a table.
    """

    tables: tuple[TableReport, ...]
    has_stepped: bool
    reason: str | None
    has_huge_pages: bool = False
    exchange: ExchangeReport | None = None

    def __repr__(self) -> str:
        return self._describe_tables() + ("" if self.exchange is None else f"\n  {self.exchange}")

    def _describe_tables(self) -> str:
        suffix = notes.HUGE_PAGES_SUFFIX if self.has_huge_pages else ""
        if self.reason is not None:
            return f"gradquorum: no table was sped up, because {printable(self.reason)}{suffix}"
        num_steps = max(table.num_steps for table in self.tables)
        lines = [f"gradquorum: {_counted(len(self.tables), 'table')}, {_counted(num_steps, 'step')}{suffix}"]
        shown, others = self.tables[:_MAX_LISTED_TABLES], self.tables[_MAX_LISTED_TABLES:]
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
            num_sparse = sum(2 * table.num_quick_steps > table.num_steps for table in others)
            lines.append(f"  and {len(others):,} more, of which {num_sparse:,} had mostly sparse updates")
        return "\n".join(lines)


_NO_TABLE = "no optimizer had a large embedding table of float32 or float64 on the CPU"
_NO_STEP = "no step of an optimizer of torch.optim was seen; fastai and Keras have optimizers of their own"


def _describe(table: TableReport, with_advice: bool) -> list[str]:
    """Return the report's lines for one table. In `table.reason`, any lines after the first are advice."""
    cause, *advice = (table.reason or FIRST_STEP).split("\n")
    if not with_advice:
        advice = []
    num_others = table.num_steps - table.num_quick_steps
    is_fused = 2 * table.num_fused_steps > num_others
    if not table.num_quick_steps:
        what = _counted(table.num_fused_steps, "fused full update") if is_fused else "left to PyTorch"
        return [f"{what}: {cause}", *advice]
    percent = 100 * table.touched_share
    share = f"{percent:.2g}" if percent < 10 else f"{percent:.0f}"
    lines = [f"{_counted(table.num_quick_steps, 'sparse update')} ({share} % of the rows)"]
    if table.reason and num_others > 2 + table.num_steps / 10:
        what = _counted(num_others, "fused full update") if is_fused else f"{num_others:,} left to PyTorch"
        lines += [f"{what}, mostly because {cause}", *advice]
    return lines


def _without_folders(line: str) -> str:
    """Shorten the path at the end of a line. Keep only the part below `site-packages`, or else the file name."""
    words, at, place = line.partition(" at ")
    _, packages, within = place.rpartition(f"-packages{os.sep}")
    return words + at + (within if packages else os.path.basename(place))


def _megabytes(num_bytes: float) -> str:
    megabytes = num_bytes / 1e6
    return f"{megabytes:.2g} MB" if megabytes < 10 else f"{megabytes:,.0f} MB"


def _counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


@dataclasses.dataclass
class _Counts:
    """The update counts of one table. `first` and `last` are the `ledger.clock` values of its first and last update."""

    first: int
    last: int = 0
    num_sparse: int = 0
    num_fused: int = 0
    num_touched: int = 0
    """The total number of rows that the sparse updates touched."""
    reasons: Counter[str] = dataclasses.field(default_factory=Counter)
    """The number of full updates, by reason."""
    streak: tuple[Streak, str] | None = None
    """The latest consecutive steps that fell back to PyTorch, and why. `reasons` does not include these steps yet."""

    def with_streak(self) -> _Counts:
        """Return a copy whose counts include the steps of the streak."""
        total = dataclasses.replace(self, reasons=self.reasons.copy(), streak=None)
        if self.streak is not None:
            streak, reason = self.streak
            total.reasons[reason] += streak.num_steps
            total.last = max(total.last, streak.last)
        return total


class Streak:
    """Counts consecutive steps in which all tables of an optimizer fall back to PyTorch.

    The tables share this one counter, so such a step needs no work per table.
    """

    def __init__(self) -> None:
        self.num_steps = 0
        self.last = 0
        self._num_clears = ledger.num_clears

    def extend(self) -> bool:
        """Count another step. Return False, without counting it, if the ledger has been cleared."""
        if self._num_clears != ledger.num_clears:
            return False
        self.num_steps += 1
        self.last = next(ledger.clock)
        return True


def _report(name: str, shape: Sequence[int], parts: Sequence[_Counts]) -> TableReport:
    """Add up the counts of tables that are reported as one."""
    reasons = sum((part.reasons for part in parts), Counter[str]())
    reason = next((reason for reason, _ in reasons.most_common() if reason != FIRST_STEP), None)
    num_sparse = sum(part.num_sparse for part in parts)
    share = sum(part.num_touched for part in parts) / max(1, num_sparse * shape[0])
    num_fused = sum(part.num_fused for part in parts)
    return TableReport(name, tuple(shape), num_sparse + reasons.total(), num_sparse, share, reason, num_fused)


def _group_consecutive(same_name: Sequence[_Counts]) -> list[list[_Counts]]:
    """Group the counts of tables that were trained one after another, as in a hyperparameter search."""
    groups: list[list[_Counts]] = []
    for counts in map(_Counts.with_streak, same_name):
        earlier = next((one for one in groups if one[-1].last < counts.first), None)
        if earlier is None:
            groups.append([counts])
        else:
            earlier.append(counts)
    return groups


class TableLog:
    """Counts the updates of one table in the ledger.

    Attributes:
        name: the table's name in its model.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._key: tuple[object, ...] = ()
        self._counts = _Counts(0)
        self._num_distinct = 0

    def count_rows(self, shape: tuple[int, ...], ids: NDArray[np.int64] | Tensor, *, may_repeat: bool = False) -> None:
        """Count an update of the rows with these ids. An update of more than half of all rows counts as full."""
        counts = self._tick(shape)
        if not may_repeat:
            self._num_distinct = len(ids)
        elif not (counts.num_sparse + counts.num_fused) % _SAMPLED_STEPS:
            self._num_distinct = len(np.unique(np.asarray(ids)))
        if 2 * self._num_distinct > shape[0]:
            self.count_full_update(shape, TOUCHES_MOST)
        else:
            counts.num_sparse += 1
            counts.num_touched += self._num_distinct

    def count_full_update(self, shape: tuple[int, ...], reason: str, *, is_fused: bool = True) -> None:
        """Count a full update, by our kernel or by PyTorch. An optional second line of `reason` gives advice."""
        counts = self._tick(shape)
        counts.reasons[reason] += 1
        counts.num_fused += is_fused

    def join(self, streak: Streak, reason: str) -> None:
        """Make this table's counts include the steps of `streak`. The steps of its previous streak are kept."""
        counts = self._counts
        total = counts.with_streak()
        counts.reasons, counts.last, counts.streak = total.reasons, total.last, (streak, reason)

    def _tick(self, shape: tuple[int, ...]) -> _Counts:
        """Record the time of an update, and return the counts. Start new counts if the name or shape has changed.

        New counts also start after `ledger.clear`.
        """
        key = ledger.num_clears, self.name, shape
        if key != self._key:
            self._key = key
            self._counts = ledger.open(self.name, shape)
        self._counts.last = next(ledger.clock)
        return self._counts


@dataclasses.dataclass(eq=False)
class ExchangeLog:
    """Counts the exchanges of one DDP wrapper in the ledger."""

    num_ranks: int

    def count(self, sent_bytes: float, plain_bytes: float) -> None:
        """Count an exchange. `plain_bytes` is what plain DDP would have sent, without the keyed tables."""
        ledger.count_exchange(self.num_ranks, sent_bytes, plain_bytes)


class Ledger:
    """The update counts of one process. It identifies tables by name and shape, so it keeps no table alive."""

    def __init__(self) -> None:
        self.is_enabled = False
        """Whether `enable` is active."""
        self.failure: str | None = None
        """The error that made `enable` turn itself off."""
        self.is_reporting_rank: bool | None = None
        """Under `DistributedDataParallel`, whether this is the one rank that writes the report."""
        self.clock = itertools.count()
        """A counter that orders the updates of all tables."""
        self.num_clears = 0
        self.clear()

    def clear(self) -> None:
        """Reset all counts."""
        self.counts: dict[tuple[str, tuple[int, ...]], list[_Counts]] = defaultdict(list)
        self.has_stepped = False
        self.num_clears += 1
        self.why_no_exchange: str | None = None
        self._exchange = ExchangeReport()
        """The exchange statistics. The byte fields hold sums here, not means."""

    def add_exchange(self, num_ranks: int, weights_by_name: Mapping[str, Tensor]) -> ExchangeLog:
        """Record that a DDP wrapper exchanges these tables, and return its log."""
        self.expect_exchanges(num_ranks)
        return ExchangeLog(num_ranks)

    def expect_exchanges(self, num_ranks: int) -> None:
        """Record that DDP has wrapped a model with tables, so that the report can warn if nothing is exchanged."""
        self._exchange = dataclasses.replace(self._exchange, num_ranks=num_ranks)

    def count_exchange(self, num_ranks: int, sent_bytes: float, dense_bytes: float) -> None:
        """Count a backward pass that we synchronized."""
        before = self._exchange
        sums = before.sent_bytes + sent_bytes, before.dense_bytes + dense_bytes
        self._exchange = ExchangeReport(num_ranks, before.num_exchanges + 1, *sums)

    def report_exchange(self) -> ExchangeReport | None:
        """Report the mean bytes per exchange, or why there was none. Return None if DDP has recorded nothing."""
        sums = self._exchange
        if count := sums.num_exchanges:
            return ExchangeReport(sums.num_ranks, count, sums.sent_bytes / count, sums.dense_bytes / count)
        if self.why_no_exchange is not None:
            return ExchangeReport(reason=self.why_no_exchange)
        return sums if sums.num_ranks else None

    def open(self, name: str, shape: tuple[int, ...]) -> _Counts:
        """Return the counts for a new table."""
        same_name = self.counts[name, shape]
        if len(same_name) < _MAX_SAME_NAME:
            same_name.append(_Counts(next(self.clock)))
        return same_name[-1]

    def why_empty(self) -> str:
        """Return the likeliest reason why no step of a table was counted."""
        if self.failure:
            return f"gradquorum could not be enabled: {self.failure}"
        if self.has_stepped:
            return _NO_TABLE
        if self.is_enabled:
            return _NO_STEP
        return "no sparsified table has been updated; call sparsify(model) or enable()"


ledger = Ledger()
at_fork(after_in_child=ledger.clear)


def explain(*, clear: bool = False) -> Explanation:
    """Report, for each table in this process, how many updates were sparse and why the others were not.

    The report covers the tables that `sparsify` converted or `enable` found, even after they are deleted. Print the
    result, or read its attributes. Each item of `tables` has `name`, `shape`, `num_steps`, `num_quick_steps` (sparse
    updates), `num_fused_steps` (full updates by our fused kernel), `touched_share` and `reason`. Under
    `DistributedDataParallel`, `exchange` has `num_ranks`, `num_exchanges`, `sent_bytes`, `dense_bytes` and `reason`.

    Args:
        clear: whether to reset the counts afterward.

    Example:
        >>> import torch
        >>> from gradquorum.torch import explain, optim, sparsify
        >>> _ = explain(clear=True)
        >>> table = sparsify(torch.nn.Embedding(100_000, 8))
        >>> table(torch.arange(500)).sum().backward()
        >>> optim.SGD(table.parameters()).step()
        >>> explain()
        gradquorum: 1 table, 1 step
          weight   100,000 x 8   1 sparse update (0.5 % of the rows)
    """
    tables = [
        _report(name, shape, parts)
        for (name, shape), same_name in ledger.counts.copy().items()
        for parts in _group_consecutive(same_name)
    ]
    tables.sort(key=lambda table: -table.num_steps * math.prod(table.shape))
    reason = None if tables else ledger.why_empty()
    explanation = Explanation(
        tuple(tables), ledger.has_stepped, reason, notes.has_huge_pages(), ledger.report_exchange()
    )
    if clear:
        ledger.clear()
    return explanation
