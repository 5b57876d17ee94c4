"""Keeps the parameters and the large gradients of a worker pool in shared memory, on one machine."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence
from typing import Any, cast

import torch

from gradquorum.core.engine import get_engine
from gradquorum.core.errors import InvalidArgumentError, no_memory
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.core.system.cores import num_cores
from gradquorum.core.system.memfd import MemoryHandle
from gradquorum.core.system.pages import Bytes
from gradquorum.pool.fallback import WriteError
from gradquorum.pool.pickling import decode, set_attributes
from gradquorum.pool.worker import Parcel, Task
from gradquorum.tables.keyed import KeyedTable
from gradquorum.tables.settings import TableSpec
from gradquorum.tables.table import TableLayout
from gradquorum.torch.weights.gradients import TableGradient, has_rows
from gradquorum.torch.weights.keyed.module_table import ModuleTable
from gradquorum.torch.weights.keyed.weight import KeyedWeight
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight
from gradquorum.torch.workers.pool.local.deferred import SharedDeferredUpdates, WorkerDeferredUpdates, workers_weight
from gradquorum.torch.workers.pool.local.following import Places
from gradquorum.torch.workers.pool.local.memory import Address, geometry_of, is_mapped, shared_tensor, tracing_writes
from gradquorum.torch.workers.pool.local.slots import Slots
from gradquorum.torch.workers.pool.local.storages import SharedStorages
from gradquorum.torch.workers.pool.local.sums import SharedSums
from gradquorum.torch.workers.pool.placement import AbstractLink, AbstractPlacement
from gradquorum.torch.workers.specs import sparse_spec, sparse_tables

_MEMBER_BYTES = 1 << 17
"""Dense gradients below this size are cheaper to send in the worker's reply than through shared memory."""
_ROWS_SUFFIX = ", rows"
"""Appended to a table's name, to name a second member for that table.

After `sparsify`, a table can get a dense gradient from one batch and a sparse `TableGradient` from another. A member
holds only one layout, so the `TableGradient` needs its own member.
"""

_Report = tuple[Bytes | None, dict[str, str]]
"""What a worker tells the chief about one batch.

The first item is normally None. If the gradients could not be written to the slot, it holds them in serialized form.
The second item maps a table's name to the operation that read all of its rows, if there was one. The chief does not
defer the next update of such a table.
"""


class SharedPlacement(AbstractPlacement):
    """Moves the storages of the model's parameters into shared memory, and moves them back on `close`.

    Keyed tables are always in shared memory, so they do not move.
    """

    def __init__(self, model: torch.nn.Module, num_slots: int) -> None:
        self._model, self._num_slots, self._parameters = model, num_slots, dict[str, Any]()
        self._storages = SharedStorages(functools.partial(_views_in, model))
        self._deferred = SharedDeferredUpdates(self._storages)
        self._slots: Slots | None = None
        self._sums: SharedSums | None = None
        self._step = 0

    def prepare(self, parameters: Mapping[str, Any]) -> Hashable:
        for name, parameter in parameters.items():
            if not parameter.is_cpu or parameter.layout is not torch.strided:
                raise InvalidArgumentError(
                    f"model: {name}: expected a dense parameter on the CPU, got layout {parameter.layout} on "
                    f"{parameter.device}; call model.cpu(). Tables on the meta device need a Ray target"
                )
        self._parameters = dict(parameters)
        self._deferred.follow(parameters)  # Track the tables that may defer their updates.
        self._storages.share(parameters)
        addresses = self._storages.addresses()
        # If this return value changes, the chief sends the model to the workers again.
        return tuple(self._deferred.weights), tuple(
            (one.own.table.handle, one.dtype) if type(one) is KeyedWeight else (addresses.get(name), geometry_of(one))
            for name, one in parameters.items()
        )

    def link(self) -> _Link:
        tables, members = sparse_tables(self._model), dict[str, SparseSpec | DenseSpec]()
        # Include frozen parameters, because they may be unfrozen later. Their gradients would otherwise be summed
        # outside the slots, and would round differently than if the parameters had never been frozen.
        for name, one in self._parameters.items():
            if one.dtype in (torch.float32, torch.float64) and id(one) in tables:
                members[name] = sparse_spec(one, one.dtype, "SUM")
            elif one.dtype in (torch.float32, torch.float64) and one.nbytes >= _MEMBER_BYTES:
                members[name] = DenseSpec(one.dtype, tuple(one.shape), "SUM")
        for name, one in self._deferred.weights.items():
            if name in members:
                members[name + _ROWS_SUFFIX] = sparse_spec(one, one.dtype, "SUM")
        self._slots = self._slots or Slots.create(self._num_slots)
        # The chief sums on all cores, because the workers are idle meanwhile. A worker gets one slot's share.
        cores = num_cores()
        self._sums = SharedSums(self._slots, members, cores)
        make_sums = functools.partial(SharedSums, self._slots, members, max(cores // self._num_slots, 1))
        return _Link(make_sums, {address: name for name, address in self._storages.addresses().items()})

    def reduce(self, thing: Any) -> Any:
        """Return a `__reduce__` tuple that pickles a shared tensor without its values, or `NotImplemented`."""
        if type(thing) is KeyedWeight and any(thing is one for one in self._parameters.values()):
            return _reduce_keyed(thing)
        if type(thing) is SparsifiedWeight and thing.policy.sharing is self._deferred and thing.numel():
            arguments = (self._storages.find(thing), *geometry_of(thing)), thing.requires_grad
            return workers_weight, arguments, dict(vars(thing)) or None, None, None, set_attributes
        if _is_view(thing) and (address := self._storages.find(thing)):
            return shared_tensor, (address, *geometry_of(thing))
        return NotImplemented

    def begin(self) -> int:
        self._step += 1
        return self._step

    def parcels(self) -> Mapping[Hashable, Parcel]:
        """Return what each worker needs for this step: the memory locations of the tables with deferred updates."""
        if not self._deferred.weights:
            return {}
        return {"deferred": self._deferred.parcel()}

    def collect(self, reports: Sequence[_Report]) -> Mapping[str, Any]:
        assert self._sums is not None
        try:
            sums = self._sums.take(self._step, [content for content, _ in reports])
        except MemoryError as error:
            raise no_memory(error) from error
        for _, uses in reports:
            self._deferred.record_full_reads(uses)
        for name in self._deferred.weights:
            if (sparse := sums.pop(name + _ROWS_SUFFIX, None)) is not None:
                rows = TableGradient.of(sparse.indices()[0], sparse.values(), sparse.shape)
                other = sums.get(name)
                sums[name] = rows if other is None else rows + other
        return sums

    def abort(self) -> None:
        """Do nothing. `begin` never reuses a step number, so the gradients of an aborted step are never read."""

    def close(self) -> None:
        if self._slots is not None:
            self._slots.clear()
        self._slots = None
        self._sums = None
        with self._deferred.closing():
            self._storages.close()


def _reduce_keyed(weight: KeyedWeight) -> tuple[object, ...]:
    """Pickle a keyed weight without its hooks and its rows. The worker gets a read-only view of the table's memory."""
    attributes = {name: value for name, value in vars(weight).items() if name not in weight.OWN_ATTRIBUTES}
    arguments = weight.table, weight.own.table.handle, weight.requires_grad, weight.dtype
    return _view_keyed, arguments, (attributes, [], [])


def _view_keyed(spec: TableSpec, handle: MemoryHandle, requires_grad: bool, dtype: torch.dtype) -> KeyedWeight:
    return KeyedWeight(ModuleTable(KeyedTable(TableLayout(spec), get_engine(), handle)), requires_grad, dtype)


def _views_in(model: torch.nn.Module) -> Iterator[torch.Tensor]:
    """Yield the buffers and attributes that may be views of parameters."""
    for module in model.modules():
        yield from filter(_is_view, (*vars(module).values(), *module.buffers(recurse=False)))


def _is_view(thing: Any) -> bool:
    """Return whether an object is a plain CPU tensor that may be a view of a parameter."""
    return type(thing) is torch.Tensor and thing.layout is torch.strided and thing.is_cpu and not thing.requires_grad


class _Link(AbstractLink):
    def __init__(self, make_sums: Callable[[], SharedSums], names: dict[Address, str]) -> None:
        self._make_sums = make_sums
        self._names = names
        self._places: dict[str, Places] = {}
        """For each table with deferred updates, the locations of its arrays in shared memory."""
        self._full_accesses: dict[str, str] = {}
        """For each table that the last batch read in full, the operation that read it."""

    @functools.cached_property
    def _sums(self) -> SharedSums:
        """The worker's `SharedSums`. It is created in the worker, because its native objects cannot be pickled."""
        return self._make_sums()

    def receive(self, key: str, content: bytes) -> None:
        self._places = decode(content)

    def reduce(self, thing: object) -> object:
        if _is_view(thing) and is_mapped(cast(torch.Tensor, thing)):
            return tuple, ()
        return NotImplemented

    @contextlib.contextmanager
    def computing(self, parameters: Mapping[str, torch.Tensor], trace_writes: bool) -> Iterator[None]:
        written, tables = [], {}
        with contextlib.ExitStack() as stack:
            if trace_writes:
                written = stack.enter_context(tracing_writes(self._names))
            for name, one in parameters.items():
                if type(one) is SparsifiedWeight and isinstance(one.deferred, WorkerDeferredUpdates):
                    stack.enter_context(one.deferred.computing(name, self._places.get(name)))
                    tables[name] = one.deferred
            yield
        if written:
            raise WriteError(self._names[written[0]])
        self._full_accesses = {name: one.full_access for name, one in tables.items() if one.full_access}

    def submit(self, gradients: dict[str, Any], task: Task) -> _Report:
        for name in [name for name, one in gradients.items() if type(one) is TableGradient]:
            if has_rows(gradients[name]) and name + _ROWS_SUFFIX in self._sums.specs:
                gradients[name + _ROWS_SUFFIX] = gradients.pop(name)
            else:
                gradients[name] = gradients[name].dense()
        try:
            return self._sums.offer(gradients, task), self._full_accesses
        except MemoryError as error:
            raise no_memory(error) from error
