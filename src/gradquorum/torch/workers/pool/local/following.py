"""Lets forked `DataLoader` workers read an embedding table while a `WorkerPool` is training it.

The chief and the readers share a `Board`, a seqlock that makes a reader retry any read that overlapped a write.
"""

from __future__ import annotations

import functools
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import AdamStep, AdamTable, Backlog, Floats
from gradquorum.core.errors import ClosedError
from gradquorum.core.system.board import Board
from gradquorum.core.system.locks import new_rlock
from gradquorum.pool.pickling import decode, encode
from gradquorum.tables.share import slices
from gradquorum.torch.kernels.cpu import CpuDeferredTable
from gradquorum.torch.kernels.interface import AbstractDeferredTable
from gradquorum.torch.weights.base import memory_of
from gradquorum.torch.weights.sparsified.deferred import DeferredUpdates
from gradquorum.torch.weights.sparsified.watched import Watched
from gradquorum.torch.workers.pool.local.memory import shared_tensor

Places = list[tuple[Any, ...]]
"""The `shared_tensor` arguments for a table's weight, its two Adam moments and the two arrays of its backlog."""

_ROWS_AT_ONCE = 1024
"""The number of rows per read. It is small enough for a read to finish between two of the chief's updates."""


def map_deferred(places: Places) -> CpuDeferredTable:
    """Map the chief's arrays read-only, and return them."""
    weight, mean, square, last, plans = (shared_tensor(*place).numpy() for place in places)
    return CpuDeferredTable(AdamTable(weight, mean, square), Backlog(last, plans))


class ChiefDeferredUpdates(DeferredUpdates):
    """The chief's side: announces each write to a table, so that forked readers can detect it and retry.

    `take_over` changes the class of a table's `DeferredUpdates` object instead of replacing the object, because
    several tensors refer to it.

    Attributes:
        board: announces the writes. While updates are deferred, its payload is the weight's address and `places`.
        places: the shared-memory locations of the weight, its Adam moments and its backlog.
        backlog: the backlog in shared memory. It outlasts a flush, so that the workers need not map another.
    """

    board: Board
    places: Places
    backlog: Backlog | None = None
    _payload = b""

    @classmethod
    def take_over(cls, deferred: DeferredUpdates) -> None:
        """Bring all rows up to date, and convert `deferred` to this class."""
        deferred.flush()
        cast(ChiefDeferredUpdates, deferred).board = Board(get_engine().fence)
        deferred.__class__ = cls

    def begin(self, table: AbstractDeferredTable) -> None:
        self._payload = encode(((table.address, table.shape), self.places))
        super().begin(table)

    def step(self, step: AdamStep, ids: Tensor, values: Tensor) -> bool:
        with self.lock, self.board:
            self.board.post(self._payload)
            return super().step(step, ids, values)

    def use_rows(self, tensor: Tensor, ids: Tensor) -> None:
        with self.lock, self.board:
            super().use_rows(tensor, ids)

    def flush(self) -> None:
        with self.lock, self.board:
            super().flush()
            self.board.post(b"")


class ForkedDeferredUpdates(DeferredUpdates):
    """The forked child's side. A lookup computes the up-to-date rows from the chief's memory.

    While updates are deferred, any operation other than a lookup gives the child a private copy of the table.
    """

    owns_table = False

    board: Board
    _parameter: Watched
    _weight: Floats
    _mapped_payload = b""
    _chiefs: CpuDeferredTable | None = None  # The chief's arrays, mapped as `_mapped_payload` describes.

    @classmethod
    def take_over(cls, weight: Watched) -> None:
        """Convert `weight.deferred` to this class right after the fork. It keeps the chief's board."""
        weight.deferred.__class__ = cls
        self = cast(ForkedDeferredUpdates, weight.deferred)
        self.lock = new_rlock()
        self._parameter = weight
        self._weight = weight.memory().numpy()
        # Other code compares a tensor with this table to find out whether it is the weight or an Adam moment.
        # The rest can be empty, because the child never updates the table.
        no_rows = self._weight[:0]
        self.table = CpuDeferredTable(AdamTable(self._weight, no_rows, no_rows), Backlog.empty(no_rows, 0))

    def _has_own_memory(self) -> bool:
        """Return whether the weight's storage has moved, so that it no longer sees the chief's updates.

        PyTorch moves the storage when a `DataLoader` worker returns a view of the weight.
        """
        return self._parameter.memory().data_ptr() != self._weight.ctypes.data

    def read(self, ids: Tensor) -> Tensor | None:
        """Return the up-to-date rows for `ids`, or None if the caller should read the weight directly."""
        if self._has_own_memory():
            return None
        rows = self._read(ids.numpy().ravel())
        return torch.from_numpy(rows.reshape(*ids.shape, rows.shape[1]))

    def _read(self, ids: NDArray[np.int64]) -> Floats:
        rows = np.empty((len(ids), self._weight.shape[1]), self._weight.dtype)
        with self.lock:
            for piece in slices(len(ids), _ROWS_AT_ONCE):
                rows[piece] = self.board.read(functools.partial(self._current, ids[piece]))
        return rows

    def _current(self, ids: NDArray[np.int64], payload: bytes) -> Floats:
        """Return the up-to-date rows for `ids`. `Board.read` supplies `payload`."""
        if chiefs := self._map(payload):
            return get_engine().current_rows(chiefs.arrays, chiefs.backlog, ids, 1)
        return get_engine().gather_rows(self._weight, ids, 1)

    def _map(self, payload: bytes) -> CpuDeferredTable | None:
        """Return the chief's arrays. Return None if no updates are deferred, or if `payload` is for another weight."""
        if not payload:
            return None
        if payload != self._mapped_payload:
            identity, places = decode(payload)
            if identity != (self._weight.ctypes.data, self._weight.shape):
                return None
            self._chiefs = map_deferred(places)
            self._mapped_payload = payload
        return self._chiefs

    def prepare_full_access(self, tensor: Tensor, what: str) -> None:
        """Give this child an up-to-date private copy of the table, because the operation `what` uses all rows."""
        with self.lock:
            if type(self) is not ForkedDeferredUpdates or self._has_own_memory() or self.board.read(self._map) is None:
                return
            if memory_of(tensor).data_ptr() != self._weight.ctypes.data:
                raise ClosedError(
                    f"{what}: a DataLoader worker cannot read the optimizer's state of a pool's table while updates "
                    "are deferred; pass the worker a clone()"
                )
            for piece in slices(len(self._weight), _ROWS_AT_ONCE):
                self._weight[piece] = self._read(np.arange(piece.start, piece.stop, dtype=np.int64))
            self.table = None
            restore_class(self)

    def use_rows(self, tensor: Tensor, ids: Tensor) -> None:
        self.prepare_full_access(tensor, "a write")

    def flush(self) -> None:
        """Do nothing: only the chief brings its rows up to date."""


def restore_class(deferred: DeferredUpdates) -> None:
    """Undo `take_over`."""
    deferred.__class__ = DeferredUpdates
    vars(deferred).pop("backlog", None)
