"""`explain`: how each table was updated, and why some updates were not sparse.

Each table has a `TableLog`, and each DDP wrapper an `ExchangeLog`. Both count in the global `ledger`.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
import sys
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

import numpy as np
import torch.distributed as dist
from torch import Tensor

from gradquorum.core.system.forks import at_fork
from gradquorum.launcher import notes
from gradquorum.torch.explanation import FIRST_STEP, ExchangeReport, Explanation, TableReport

_MAX_SAME_NAME = 1024
"""At most this many tables with the same name and shape are tracked separately. This bounds memory in long runs."""
_SAMPLED_STEPS = 16
"""Counting unique ids can take as long as the update itself, so it is done only once per this many steps."""

TOUCHES_MOST = "a step touches most of its rows, so there is no gain from sparsity"
IS_HELD = "DistributedDataParallel, TorchScript, a profiler, a hook, a view or a kept graph holds it"
_IS_BARE = (
    "DistributedDataParallel holds it, and it is a bare nn.Parameter\n"
    "Call gradquorum.torch.sparsify(parameter) before you wrap the model"
)
_NO_TABLE = (
    "no embedding table was recognized; we look for a large matrix outside FSDP, in an optimizer of torch.optim, "
    "whose gradient touches only some rows"
)
_NO_STEP = f"no step was seen of {notes.SUPPORTED_OPTIMIZERS}"
_NO_STEP_BESIDE_RAY = f"{_NO_STEP}; if Ray's workers train, call gradquorum.torch.enable() and print explain() there"

_Identity = tuple[int, tuple[int, ...]]
"""A weight's `id` and shape. Even a weak reference to the weight would prevent sparsifying it."""


@dataclasses.dataclass
class _Counts:
    """The update counts of one table. `first` and `last` are the `ledger.clock` values of its first and last update."""

    first: int
    last: int = 0
    shape: tuple[int, ...] = ()
    """The table's shape at its last update. A table may grow."""
    num_sparse: int = 0
    num_fused: int = 0
    num_touched: int = 0
    """The total number of rows that the sparse updates touched."""
    num_rows: int = 0
    """The total number of rows that the table had in the sparse updates."""
    reasons: Counter[str] = dataclasses.field(default_factory=Counter)
    """The number of full updates, by reason."""
    streak: tuple[Streak, str] | None = None
    """The latest consecutive steps that fell back to PyTorch, and why. `reasons` does not include these steps yet."""
    weight_id: int | None = None
    rank: int | None = None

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
        self.last = ledger.tick()
        return True


def _report(name: str, parts: Sequence[_Counts]) -> TableReport:
    """Add up the counts of tables that are reported as one."""
    reasons = sum((part.reasons for part in parts), Counter[str]())
    reason = next((reason for reason, _ in reasons.most_common() if reason != FIRST_STEP), None)
    num_sparse = sum(part.num_sparse for part in parts)
    share = sum(part.num_touched for part in parts) / max(1, sum(part.num_rows for part in parts))
    num_fused = sum(part.num_fused for part in parts)
    latest = parts[-1]
    identity = latest.weight_id, latest.shape
    if reason == IS_HELD and identity in ledger.bare:
        reason = _IS_BARE
    rank = None if latest.weight_id is None or identity in ledger.replicated else latest.rank
    return TableReport(name, latest.shape, num_sparse + reasons.total(), num_sparse, share, reason, num_fused, rank)


def _count_distinct(ids: Tensor) -> int:
    if not ids.is_cpu:
        return len(ids.unique())
    ascending = np.sort(ids.numpy(), axis=None)  # This is many times faster than `unique`.
    return len(ascending) - int(np.count_nonzero(ascending[1:] == ascending[:-1]))


def _own_rank() -> int | None:
    """Return this process's rank, or None if there are no other ranks."""
    if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
        return dist.get_rank()
    return None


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
        weight_id: the `id` of the table's weight, if known. It tells whether DDP has wrapped the table.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.weight_id: int | None = None
        self._key: tuple[object, ...] = ()
        self._counts = _Counts(0)
        self._num_distinct = 0

    def count_rows(self, shape: tuple[int, ...], ids: Tensor, *, may_repeat: bool = False) -> None:
        """Count an update of the rows with these ids. An update of more than half of all rows counts as full."""
        counts = self._tick(shape)
        if not may_repeat:
            self._num_distinct = ids.numel()
        elif not (counts.num_sparse + counts.num_fused) % _SAMPLED_STEPS:
            self._num_distinct = _count_distinct(ids)
        if 2 * self._num_distinct > shape[0]:
            self.count_full_update(shape, TOUCHES_MOST)
        else:
            counts.num_sparse += 1
            counts.num_touched += self._num_distinct
            counts.num_rows += shape[0]

    def count_keyed_update(self, dim: int) -> None:
        """Count an update of a keyed table, which is always sparse."""
        self._tick((0, dim)).num_sparse += 1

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
        """Record the time of an update, and return the counts. Start new counts if the name has changed.

        New counts also start after `ledger.clear`.
        """
        key = ledger.num_clears, self.name
        if key != self._key:
            self._key = key
            self._counts = ledger.open(self.name, shape)
        self._counts.weight_id = self.weight_id
        self._counts.shape = tuple(shape)
        self._counts.last = ledger.tick()
        return self._counts


@dataclasses.dataclass(frozen=True, eq=False)
class ExchangeLog:
    """Counts the exchanges of one DDP wrapper in the ledger."""

    num_ranks: int
    has_keyed_tables: bool
    sharded_tables: tuple[str, ...]

    def all_reduce_bytes(self, num_bytes: int) -> float:
        """Return how many bytes a rank sends to all-reduce a tensor, as plain DDP does with a dense gradient."""
        return 2 * self.all_gather_bytes(num_bytes) / self.num_ranks

    def all_gather_bytes(self, num_bytes: int) -> int:
        """Return how many bytes a rank sends to give all others a tensor, as plain DDP does with a sparse gradient."""
        return (self.num_ranks - 1) * num_bytes

    def count(self, sent_bytes: float, plain_bytes: float) -> None:
        """Count an exchange. `plain_bytes` is what plain DDP would have sent, without the keyed tables."""
        ledger.traffic.add(self, sent_bytes, plain_bytes)


@dataclasses.dataclass
class _Traffic:
    """The totals of all wrappers' exchanges."""

    num_ranks: int = 0
    num_passes: int = 0
    sent_bytes: float = 0.0
    plain_bytes: float = 0.0
    has_keyed_tables: bool = False
    is_once_per_step: bool = True
    sharded_tables: set[str] = dataclasses.field(default_factory=set)
    in_pass: set[ExchangeLog] = dataclasses.field(default_factory=set)
    """The wrappers that have exchanged in this pass. An update, a new wrapper or a repeated wrapper ends the pass."""

    def add(self, log: ExchangeLog, sent_bytes: float, plain_bytes: float) -> None:
        if log in self.in_pass:
            self.is_once_per_step = False
            self.in_pass.clear()
        if not self.in_pass:
            self.num_passes += 1
        self.in_pass.add(log)
        self.num_ranks = max(self.num_ranks, log.num_ranks)
        self.has_keyed_tables |= log.has_keyed_tables
        self.sharded_tables.update(log.sharded_tables)
        self.sent_bytes += sent_bytes
        self.plain_bytes += plain_bytes

    def report(self, reason: str | None) -> ExchangeReport | None:
        """Report the mean bytes per pass, or why there was none. Return None if DDP has wrapped no table."""
        sharded = tuple(sorted(self.sharded_tables))
        if count := self.num_passes:
            means = self.sent_bytes / count, self.plain_bytes / count
            return ExchangeReport(
                self.num_ranks,
                count,
                *means,
                partial_reason=reason,
                has_keyed_tables=self.has_keyed_tables,
                is_once_per_step=self.is_once_per_step,
                sharded_tables=sharded,
            )
        if reason is not None:
            return ExchangeReport(reason=reason)
        return ExchangeReport(self.num_ranks, sharded_tables=sharded) if self.num_ranks else None


class Ledger:
    """The update counts of one process. It identifies tables by name and first shape, so it keeps no table alive."""

    def __init__(self) -> None:
        self.is_enabled = False
        """Whether `enable` is active."""
        self.failure: str | None = None
        """The error that made `enable` turn itself off."""
        self.is_reporting_rank: bool | None = None
        """Under `DistributedDataParallel`, whether this is the one rank that reports the wrapped tables."""
        self.replicated: set[_Identity] = set()
        """The matrices that DDP has wrapped."""
        self.bare: set[_Identity] = set()
        """The wrapped matrices that are exchanged as tables only if the program sparsifies them."""
        self.clock = itertools.count()
        """A counter that orders the updates of all tables."""
        self.num_clears = 0
        self.clear()

    def clear(self) -> None:
        """Reset all counts."""
        self.counts: dict[tuple[str, tuple[int, ...]], list[_Counts]] = defaultdict(list)
        self.has_stepped = False
        self.why_no_table: str | None = None
        """The latest known cause that keeps a table out of `counts`."""
        self.num_clears += 1
        self.why_no_exchange: str | None = None
        self.traffic = _Traffic()

    def note_step(self) -> None:
        """Record that an optimizer has stepped under `enable`."""
        if not self.has_stepped:
            self.has_stepped = True
            notes.add(notes.STEPPED)  # This process may be killed before it can report.

    def tick(self) -> int:
        """Record that a table was updated, and return the time on `clock`."""
        self.traffic.in_pass.clear()
        return next(self.clock)

    def add_replicated(self, weight: Tensor, *, is_bare: bool = False) -> None:
        """Record that DDP has wrapped a matrix."""
        identity = id(weight), tuple(weight.shape)
        self.replicated.add(identity)
        if is_bare:
            self.bare.add(identity)
        else:
            self.bare.discard(identity)

    def add_exchange(
        self, num_ranks: int, weights_by_name: Mapping[str, Tensor], *, is_sharded: bool = False
    ) -> ExchangeLog:
        """Record that a DDP wrapper exchanges these tables, and return its log."""
        for weight in weights_by_name.values():
            self.add_replicated(weight)
        self.traffic.num_ranks = max(self.traffic.num_ranks, num_ranks)
        self.traffic.in_pass.clear()
        sharded = tuple(weights_by_name) if is_sharded else ()
        self.traffic.sharded_tables.update(sharded)
        has_keyed_tables = any(one.requires_grad and not len(one) for one in weights_by_name.values())
        return ExchangeLog(num_ranks, has_keyed_tables, sharded)

    def open(self, name: str, shape: tuple[int, ...]) -> _Counts:
        """Return the counts for a new table."""
        if not self.counts:
            notes.add(notes.TAKEN_OVER)  # This process may be killed before it can report.
        same_name = self.counts[name, shape]
        if len(same_name) < _MAX_SAME_NAME:
            same_name.append(_Counts(next(self.clock), shape=tuple(shape), rank=_own_rank()))
        return same_name[-1]

    def why_empty(self) -> str:
        """Return the likeliest reason why no step of a fixed-size table was counted."""
        if self.failure:
            return f"gradquorum could not be enabled: {self.failure}"
        if self.why_no_table:
            return self.why_no_table
        if self.counts:
            return "only keyed tables were updated"
        if self.has_stepped:
            return _NO_TABLE
        if self.is_enabled:
            return _NO_STEP_BESIDE_RAY if "ray" in sys.modules else _NO_STEP
        return "gradquorum.torch.optim has updated no sparsified table, and enable() is off"


ledger = Ledger()
at_fork(after_in_child=ledger.clear)


def explain(*, clear: bool = False) -> Explanation:
    """Report, for each table in this process, how many updates were sparse and why the others were not.

    The report covers the tables that `sparsify` converted or `enable` found, even after they are deleted. Print the
    result, or read its attributes. Each item of `tables` has `name`, `shape`, `num_steps`, `num_quick_steps` (sparse
    updates), `num_fused_steps` (full updates by our fused kernel), `touched_share` and `reason`. Under
    `DistributedDataParallel`, `exchange` has `num_ranks`, `num_exchanges`, `sent_bytes`, `dense_bytes` and `reason`.
    Keyed tables are listed separately, in `keyed_tables`.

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
        _report(name, parts)
        for (name, _), same_name in ledger.counts.copy().items()
        for parts in _group_consecutive(same_name)
    ]
    tables.sort(key=lambda table: -table.num_steps * math.prod(table.shape))
    fixed = tuple(table for table in tables if table.shape[0])
    keyed = tuple(table for table in tables if not table.shape[0])
    reason = None if fixed else ledger.why_empty()
    exchange = ledger.traffic.report(ledger.why_no_exchange)
    has_huge_pages = notes.has_option(notes.TORCH_HUGE_PAGES)
    explanation = Explanation(fixed, ledger.has_stepped, reason, has_huge_pages, exchange, keyed)
    if clear:
        ledger.clear()
    return explanation
