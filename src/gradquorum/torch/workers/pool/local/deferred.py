"""Deferred Adam updates in a worker pool on one machine.

Workers map a table, its Adam moments and its backlog read-only, and compute up-to-date rows from them in the same way
as the chief.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gradquorum.core.engine.dense_adam import AdamTable, Backlog
from gradquorum.core.system.forks import at_fork
from gradquorum.pool.fallback import WriteError
from gradquorum.pool.pickling import encode
from gradquorum.pool.worker import Parcel
from gradquorum.torch import _compat
from gradquorum.torch.kernels.cpu import CpuDeferredTable, empty_backlog
from gradquorum.torch.kernels.interface import AbstractDeferredTable
from gradquorum.torch.tensors import as_array
from gradquorum.torch.weights.base import memory_of
from gradquorum.torch.weights.sparsified.deferred import DeferredUpdates
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight, defer_privately
from gradquorum.torch.workers.pool.local.following import (
    ChiefDeferredUpdates,
    ForkedDeferredUpdates,
    Places,
    map_deferred,
    restore_class,
)
from gradquorum.torch.workers.pool.local.memory import geometry_of, shared_tensor
from gradquorum.torch.workers.pool.local.storages import SharedStorages


class SharedDeferredUpdates:
    """The chief's side: keeps the state of deferred updates in shared memory, and tells the workers where it is.

    Attributes:
        weights: the tracked parameters, by name. Each refers back to this object as `weight.policy.sharing`, and calls
            `has` and `defer` before it defers updates.
    """

    def __init__(self, storages: SharedStorages) -> None:
        self.weights: dict[str, SparsifiedWeight] = {}
        self._storages = storages
        self._rows: dict[str, ChiefDeferredUpdates] = {}
        self._sent: dict[str, Places] = {}
        """The content of `_parcel`: the locations of each table's weight, moments and backlog in shared memory."""
        self._parcel = Parcel(encode(self._sent))
        _instances.add(self)

    def follow(self, parameters: Mapping[str, Tensor]) -> None:
        """Track those `parameters` that `sparsify` has converted, and stop tracking any others.

        Each weight that is added or removed is first brought up to date. Call this before moving the weights into or
        out of shared memory. Otherwise, their deferred updates would still refer to the old addresses.
        """
        weights = {name: one for name, one in parameters.items() if type(one) is SparsifiedWeight}
        for name, weight in self.weights.items():
            if weights.get(name) is not weight and type(weight) is SparsifiedWeight:
                weight.deferred.flush()
                restore_class(weight.deferred)  # Undo `take_over`, which the next loop calls on tracked weights.
                weight.policy.sharing = None
        for weight in weights.values():
            if weight.policy.sharing is not self:
                ChiefDeferredUpdates.take_over(weight.deferred)  # This changes the object's class in place.
                weight.policy.sharing = self
        self.weights = weights
        self._rows = {name: _chief_updates(one) for name, one in weights.items()}

    @contextlib.contextmanager
    def closing(self) -> Iterator[None]:
        """Stop tracking all tables. The body of the ``with`` block then moves them out of shared memory.

        A table cannot move if other tensors, such as those of a `state_dict`, still use its storage. It then keeps the
        memory that the pool allocated. A `_ClosedPool` lets the table keep deferring updates in that memory.
        """
        weights = [one for one in self.weights.values() if type(one) is SparsifiedWeight and self.has(one)]
        self.follow({})
        yield
        for weight in weights:
            if not _compat.is_allocated_by_pytorch(weight.memory()):
                weight.policy.sharing = _ClosedPool(weight)

    def after_fork(self) -> None:
        """Stop tracking all tables in a forked child.

        The child normally gets a private copy of each table. If copying costs too much, it reads the chief's table.
        """
        for name, weight in self.weights.items():
            restore_class(self._rows.pop(name))  # Undo `take_over`, because the child is not the chief.
            if type(weight) is not SparsifiedWeight:
                continue
            weight.policy.sharing = _ClosedPool(weight)
            # `is_following` means that the child got no copy of the table, and so sees the chief's writes.
            if self._storages.is_following(weight) and weight.dtype in (torch.float32, torch.float64):
                ForkedDeferredUpdates.take_over(weight)
        self.weights = {}

    def has(self, weight: SparsifiedWeight) -> bool:
        """Return whether a weight is stored in the pool's shared memory."""
        return self._storages.find(weight) is not None

    def defer(self, weight: SparsifiedWeight, moments: Sequence[Tensor]) -> AbstractDeferredTable:
        """Move a table's moments into shared memory, and return a table whose backlog is there too."""
        deferred = _chief_updates(weight)
        backlog = empty_backlog(as_array(weight.memory()))
        if deferred.backlog is not None and [one.shape for one in deferred.backlog] == [one.shape for one in backlog]:
            backlog = deferred.backlog  # The workers have mapped this one already.
        last, plans = map(torch.from_numpy, backlog)
        adopted = [(self._storages.adopt(one), *geometry_of(one)) for one in (*moments, last, plans)]
        deferred.places = [(self._storages.find(weight), *geometry_of(weight)), *adopted]
        if last.data_ptr() != backlog.last.ctypes.data:  # It has just moved.
            backlog = Backlog(last.numpy(), plans.numpy())
        deferred.backlog = backlog
        return CpuDeferredTable(AdamTable(*(as_array(memory_of(one)) for one in (weight, *moments))), backlog)

    def parcel(self) -> Parcel:
        """Return a message that tells the workers where each table with deferred updates is in shared memory."""
        places = {name: rows.places for name, rows in self._rows.items() if rows.table is not None}
        if places != self._sent:
            self._parcel = Parcel(encode(places))
            self._sent = places
        return self._parcel

    def record_full_reads(self, uses: Mapping[str, str]) -> None:
        """Record that workers have read all rows of some tables. The next step then updates all rows of those tables.

        `uses` maps each table's name to the operation that read it.
        """
        for name, use in uses.items():
            self.weights[name].deferred.full_access = use


def _chief_updates(weight: SparsifiedWeight) -> ChiefDeferredUpdates:
    assert isinstance(weight.deferred, ChiefDeferredUpdates)
    return weight.deferred


class _ClosedPool:
    """A stand-in for a closed pool, which lets a table keep deferring updates in the memory that the pool left behind.

    A table normally defers updates only in memory that PyTorch allocated. Any other memory might have outside readers,
    which would see outdated rows. A table in a pool instead asks `policy.sharing.has` whether its memory is safe. This
    class keeps answering that question after the pool has closed.
    """

    def __init__(self, weight: SparsifiedWeight) -> None:
        storage = weight.memory().untyped_storage()
        self._storage = weakref.ref(storage)
        self._address = storage.data_ptr()

    def has(self, weight: SparsifiedWeight) -> bool:
        storage = weight.memory().untyped_storage()
        if storage is self._storage() and storage.data_ptr() == self._address:
            return True
        return _compat.is_allocated_by_pytorch(weight.memory())

    def defer(self, weight: SparsifiedWeight, moments: Sequence[Tensor]) -> AbstractDeferredTable:
        return defer_privately(weight, moments)


class WorkerDeferredUpdates(DeferredUpdates):
    """The worker's side. A worker cannot write to the table, so a batch that reads all rows gets an up-to-date copy."""

    owns_table = False

    def __init__(self) -> None:
        super().__init__()
        self._places: Places | None = None  # Where the table, its moments and its backlog are in shared memory.
        self._shared: CpuDeferredTable | None = None
        self._copy: Tensor | None = None
        self._on_copy: list[tuple[Tensor, Tensor]] = []
        """The tensors that currently point to `_copy`, each with its previous memory."""

    @contextlib.contextmanager
    def computing(self, name: str, places: Places | None) -> Iterator[None]:
        """Return a context manager around one batch. On exit, it raises if the batch wrote to its copy of the table.

        `places` locates the table, its moments and its backlog in shared memory. It is None if no updates are deferred.
        """
        if places is not None and places != self._places:
            self._shared = map_deferred(places)
            self._places = places
        # `self.table` holds the arrays from which up-to-date rows are computed. Reset it here, not on exit, because a
        # batch's output is pickled after the exit, and pickling may read rows.
        self._drop_copy()
        self.table = self.full_access = None
        if places is not None and self._shared is not None:
            self.begin(self._shared)
        try:
            yield
            if self._copy is not None and not np.array_equal(
                self._copy.numpy(), self._read_all().numpy(), equal_nan=True
            ):
                raise WriteError(name)
        finally:
            self._drop_copy()

    def _drop_copy(self) -> None:
        for tensor, memory in self._on_copy:
            if self._copy is not None and memory_of(tensor).data_ptr() == self._copy.data_ptr():
                _rebind(tensor, memory)
        self._on_copy.clear()
        self._copy = None

    def prepare_full_access(self, tensor: Tensor, what: str) -> None:
        """Point `tensor` to an up-to-date copy of the table, before the operation `what` uses all its rows."""
        self.record_full_access(what)
        if self.table is not None and memory_of(tensor).data_ptr() == self.table.address:
            if self._copy is None:
                with torch.inference_mode(False):
                    self._copy = self._read_all()
            self._on_copy.append((tensor, memory_of(tensor)))
            _rebind(tensor, self._copy)

    def use_rows(self, tensor: Tensor, ids: Tensor) -> None:
        # The caller is about to write to these rows. Redirect the write to the copy, where `computing` detects it.
        self.prepare_full_access(tensor, "a write")

    def _read_all(self) -> Tensor:
        assert self.table is not None
        return self.table.current_rows(torch.from_numpy(np.arange(self.table.shape[0], dtype=np.int64)))

    def flush(self) -> None:
        """Do nothing: only the chief brings rows up to date."""


def _rebind(tensor: Tensor, memory: Tensor) -> None:
    with _compat.unguarded(), _compat.undispatched():
        tensor.data = memory


def workers_weight(place: tuple[Any, ...], requires_grad: bool) -> SparsifiedWeight:
    """Create a worker's version of a sparsified weight, as a view of the chief's memory."""
    weight = SparsifiedWeight.on(shared_tensor(*place), requires_grad)
    weight.deferred = WorkerDeferredUpdates()
    return weight


_instances = weakref.WeakSet[SharedDeferredUpdates]()


def _after_fork() -> None:
    for deferred in _instances:
        deferred.after_fork()


at_fork(after_in_child=_after_fork)  # This runs after the fork hook of `segments.py`, which sets `is_following`.
