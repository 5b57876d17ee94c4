"""Sparsified tables in a pool: workers map what the waiting rows need, and compute current rows as the chief does."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.engine.dense_adam import AdamTable, Backlog
from gradquorum.pool.pickling import encode
from gradquorum.pool.worker import Parcel
from gradquorum.torch import _compat
from gradquorum.torch.pool.local.memory import geometry_of, shared_tensor
from gradquorum.torch.pool.local.storages import SharedStorages
from gradquorum.torch.pool.placement import write_error
from gradquorum.torch.weights.sparsified import SparsifiedWeight
from gradquorum.torch.weights.waiting import WaitingRows, Watched

Places = list[tuple[Any, ...]]
"""The arguments of `shared_tensor` for a table's two moments and the two arrays of its backlog."""


class SharedWaiting:
    """The chief's side.

    Attributes:
        weights: the sparsified ones among the model's parameters, by name.
    """

    def __init__(self, storages: SharedStorages) -> None:
        self.weights: dict[str, SparsifiedWeight] = {}
        self._storages = storages
        self._places: dict[int, Places] = {}
        self._sent: dict[str, Places] = {}
        self._parcel = Parcel(encode(self._sent))

    def follow(self, parameters: Mapping[str, Tensor]) -> None:
        """Take on the sparsified ones among these parameters, and let go of all others, before their memory moves."""
        weights = {name: one for name, one in parameters.items() if type(one) is SparsifiedWeight}
        for name, weight in self.weights.items():
            if weights.get(name) is not weight:
                weight.waiting.end()
                weight.policy.sharing = None
        for weight in weights.values():
            if weight.policy.sharing is not self:
                weight.waiting.end()
                weight.policy.sharing = self
        self.weights = weights

    def has(self, weight: SparsifiedWeight) -> bool:
        return self._storages.find(weight) is not None

    def share(self, weight: SparsifiedWeight, moments: Sequence[Tensor], backlog: Backlog) -> Backlog:
        last, plans = map(torch.from_numpy, backlog)
        self._places[id(weight)] = [(self._storages.adopt(one), *geometry_of(one)) for one in (*moments, last, plans)]
        if last.data_ptr() == backlog.last.ctypes.data:  # It was shared already.
            return backlog
        return Backlog(last.numpy(), plans.numpy())

    def parcel(self) -> Parcel:
        """Return the places of each table whose rows are waiting now."""
        places = {name: self._places[id(one)] for name, one in self.weights.items() if one.waiting.table is not None}
        if places != self._sent:
            self._parcel = Parcel(encode(places))
            self._sent = places
        return self._parcel

    def note_uses(self, uses: Mapping[str, str]) -> None:
        """Hear which tables a batch has used whole. Their rows do not wait in the next step."""
        for name, use in uses.items():
            self.weights[name].waiting.whole_use = use


class ChiefsRows(WaitingRows):
    """A worker's side. It cannot write the table, so a batch that needs all of it gets a copy."""

    counts_users = False

    def __init__(self) -> None:
        super().__init__()
        self._places: Places | None = None
        self._shared: list[Tensor] = []
        self._copy: Tensor | None = None
        self._on_copy: list[tuple[Watched, Tensor]] = []
        """The tensors that have the copy, each with the memory that it had before."""

    @contextlib.contextmanager
    def computing(self, name: str, weight: SparsifiedWeight, places: Places | None) -> Iterator[None]:
        """Surround a batch. Without `places`, all of the chief's rows are up to date."""
        if places is not None and places != self._places:
            self._shared = [shared_tensor(*place) for place in places]
            self._places = places
        self._drop_copy()  # The table outlasts a batch, because its output is read afterwards.
        self.table = self.whole_use = None
        if places is not None:
            mean, square, last, plans = (one.numpy() for one in self._shared)
            self.begin(AdamTable(weight.memory().numpy(), mean, square), Backlog(last, plans))
        try:
            yield
            if self._copy is not None and not np.array_equal(self._copy.numpy(), self._read_all(), equal_nan=True):
                raise write_error(name)
        finally:
            self._drop_copy()

    def _drop_copy(self) -> None:
        for tensor, memory in self._on_copy:
            if self._copy is not None and tensor.memory().data_ptr() == self._copy.data_ptr():
                _rebind(tensor, memory)
        self._on_copy.clear()
        self._copy = None

    def use_whole(self, tensor: Watched, what: str) -> None:
        self.note_whole_use(what)
        if self.table is not None and tensor.memory().data_ptr() == self.table.weight.ctypes.data:
            if self._copy is None:
                with torch.inference_mode(False):
                    self._copy = torch.from_numpy(self._read_all())
            self._on_copy.append((tensor, tensor.memory()))
            _rebind(tensor, self._copy)

    def use_rows(self, tensor: Watched, ids: NDArray[np.int64]) -> None:
        self.use_whole(tensor, "a write")  # The write goes to the copy, where it is found and refused.

    def _read_all(self) -> Any:
        assert self.table is not None
        return self.read(np.arange(len(self.table.weight)))

    def end(self) -> None:
        """Do nothing: only the chief brings rows up to date."""


def _rebind(tensor: Watched, memory: Tensor) -> None:
    with _compat.unguarded(), _compat.undispatched():
        tensor.data = memory


def workers_weight(place: tuple[Any, ...], requires_grad: bool) -> SparsifiedWeight:
    """Return a worker's weight on the chief's memory."""
    weight = SparsifiedWeight(shared_tensor(*place), requires_grad)
    weight.waiting = ChiefsRows()
    return weight
