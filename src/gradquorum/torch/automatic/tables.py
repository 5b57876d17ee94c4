"""Tracks which of an optimizer's matrices are embedding tables, and how each table has been updated."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gradquorum.torch.automatic.finding import TableFinder
from gradquorum.torch.automatic.matrices import Place
from gradquorum.torch.kernels.sizes import is_small_on_gpu
from gradquorum.torch.report import TableLog
from gradquorum.torch.steps.arrays import why_unfit
from gradquorum.torch.steps.stepper import Group
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight

_FULL_UPDATES = 8
"""After more than this many consecutive full updates, a table is paused."""
_PAUSE_STEPS = 256
"""A paused table is sparsified again after this many steps."""


class Table:
    """The update history of a table. All optimizers of the table share it.

    A table's gradient may stay dense, for example because of a regularization term. `SparsifiedWeight` then only adds
    overhead, so the table is paused for a while.

    Attributes:
        log: holds the table's name, and counts its updates for the report.
        why_paused: the reason for the current pause, or None.
    """

    def __init__(self, log: TableLog) -> None:
        self.log = log
        self.why_paused: str | None = None
        self._num_full = 0  # The number of consecutive full updates.
        self._steps_left = 0  # The number of steps until the pause ends.

    def note_sparse_gradient(self) -> None:
        """Count a step in which sparsifying saved work."""
        self._num_full = 0

    def note_full_update(self, reason: str) -> None:
        """Count a step in which sparsifying saved no work. This may begin or end a pause."""
        if self.why_paused is None:
            self._num_full += 1
            if self._num_full > _FULL_UPDATES:
                self.why_paused = reason
                self._steps_left = _PAUSE_STEPS
            return
        self._steps_left -= 1
        if not self._steps_left:
            self.why_paused = None
            self._num_full = 0


class Entry(NamedTuple):
    """A table that has a gradient in this step, with its parameter group and its history."""

    group: Group
    weight: Tensor
    table: Table


class _Classification:
    """The classification of one optimizer's matrices.

    Attributes:
        places: the positions of all matrices, as pairs of a group index and an index in that group.
        candidates: the positions of the tables, and of the matrices that may still turn out to be tables.
        verdicts: maps the `id` of a classified matrix to its `Table`, or to None if it is not a table.
    """

    def __init__(self) -> None:
        self.places: list[Place] = []
        self.candidates: list[Place] = []
        self.verdicts: dict[int, Table | None] = {}

    def update(self, groups: list[Group], places: list[Place], is_candidate: Callable[[Tensor], bool]) -> None:
        """Drop the matrices that are no longer in the optimizer, and recompute the candidates."""
        matrices = {(number, index): groups[number]["params"][index] for number, index in places}
        self.verdicts = {id(one): self.verdicts[id(one)] for one in matrices.values() if id(one) in self.verdicts}
        self.candidates = [place for place, one in matrices.items() if self.verdicts.get(id(one), is_candidate(one))]
        self.places = places


class Tables:
    """Tracks each optimizer's tables.

    A matrix with fewer than `min_size` elements is ignored, unless it is already sparsified or has a sparse gradient.
    """

    def __init__(self, min_size: int) -> None:
        self._min_size = min_size
        self._finder = TableFinder()
        self._classifications: weakref.WeakKeyDictionary[Optimizer, _Classification] = weakref.WeakKeyDictionary()
        self._by_id: weakref.WeakValueDictionary[int, Table] = weakref.WeakValueDictionary()
        """Maps a tensor's `id` to its history.

        A `WeakKeyDictionary` would not work, because a weak reference to a tensor prevents sparsifying it.
        """

    def of(self, optimizer: Optimizer, places: list[Place], can_help: Callable[[Group, Tensor], bool]) -> list[Entry]:
        """Return the tables among the matrices at `places`. `can_help` says whether we could speed up a given table."""
        groups = optimizer.param_groups
        known = self._classifications.get(optimizer) or self._classifications.setdefault(optimizer, _Classification())
        if known.places is not places:
            known.update(groups, places, self._is_candidate)
        entries, unknown = [], []
        for number, index in known.candidates:
            weight = groups[number]["params"][index]
            if weight.grad is None:
                continue
            if table := known.verdicts.get(id(weight)):
                entries.append(Entry(groups[number], weight, table))
            else:
                unknown.append((groups[number], weight))
        if not unknown:
            return entries
        verdicts = self._classify(optimizer, unknown, can_help)
        known.verdicts.update(verdicts)
        known.update(groups, places, self._is_candidate)
        return entries + [
            Entry(group, weight, table) for group, weight in unknown if (table := verdicts.get(id(weight)))
        ]

    def unused(self, optimizer: Optimizer) -> Iterator[tuple[Group, Tensor]]:
        """Yield the trainable tables that have no gradient in this step. Call this after `Tables.of`."""
        known = self._classifications[optimizer]
        for number, index in known.candidates:
            group = optimizer.param_groups[number]
            weight = group["params"][index]
            is_table = type(weight) is SparsifiedWeight or known.verdicts.get(id(weight))
            if is_table and weight.requires_grad and weight.grad is None:
                yield group, weight

    def num_candidates(self, optimizer: Optimizer) -> int:
        """Return how many matrices were tables, or were still unclassified, when `Tables.of` last ran."""
        return len(self._classifications[optimizer].candidates)

    def _is_candidate(self, weight: Tensor) -> bool:
        if type(weight) is SparsifiedWeight:
            return True
        if type(weight) not in (nn.Parameter, Tensor) or weight.layout is not torch.strided:
            return False
        return weight.numel() >= self._min_size or weight.grad is None or weight.grad.is_sparse

    def _classify(
        self, optimizer: Optimizer, unknown: list[tuple[Group, Tensor]], can_help: Callable[[Group, Tensor], bool]
    ) -> dict[int, Table | None]:
        """Classify the matrices for which this step's gradients give enough information."""
        verdicts: dict[int, Table | None] = {}
        # The finder can search for each matrix's `nn.Module`, to see whether it is an embedding. That search is slow,
        # so allow it only if we can help, or if the report must say which table to convert.
        new, may_search = [], False
        for group, weight in unknown:
            if table := self._by_id.get(id(weight)):
                verdicts[id(weight)] = table
            elif type(weight) is SparsifiedWeight:
                verdicts[id(weight)] = self._add(weight, weight.policy.log)
            elif self._is_candidate(weight) and _can_classify(weight):
                new.append(weight)
                may_search = may_search or can_help(group, weight) or bool(why_unfit(weight))
        names = self._finder.find(optimizer, new, may_search=may_search)
        for weight in new:
            if id(weight) in names:
                name = names[id(weight)]
                verdicts[id(weight)] = None if name is None else self._add(weight, TableLog(name))
            elif is_small_on_gpu(weight):  # Its gradient is zero. Another look would make each step wait for the GPU.
                verdicts[id(weight)] = None
        return verdicts

    def _add(self, weight: Tensor, log: TableLog) -> Table:
        log.weight_id = id(weight)
        table = self._by_id[id(weight)] = Table(log)
        return table


def _can_classify(weight: Tensor) -> bool:
    """Return whether the finder can read a matrix's gradient."""
    if weight.is_cuda and torch.cuda.is_current_stream_capturing():
        return False
    grad = weight.grad
    return type(grad) is Tensor and grad.numel() > 0 and grad.layout in (torch.strided, torch.sparse_coo)
