"""A pool on one machine: the parameters are in shared memory, and large gradients go through a server's round."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any

import torch

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.api.server import Server, private_server
from gradquorum.core.errors import GradQuorumError, InvalidArgumentError
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.pool.group_pool import drop_round, offer
from gradquorum.pool.pickling import decode
from gradquorum.pool.worker import Parcel, Task
from gradquorum.torch.gradients import take_grad
from gradquorum.torch.modules import sparse_spec, sparse_tables
from gradquorum.torch.pool.local.memory import Address, geometry_of, noting_writes, shared_tensor
from gradquorum.torch.pool.local.storages import SharedStorages
from gradquorum.torch.pool.local.waiting import ChiefsRows, Places, SharedWaiting, workers_weight
from gradquorum.torch.pool.pickling import set_attributes
from gradquorum.torch.pool.placement import AbstractLink, AbstractPlacement, write_error
from gradquorum.torch.weights.gradients import KeyedGradient, TableGradient, as_slices, has_rows
from gradquorum.torch.weights.keyed import KeyedWeight
from gradquorum.torch.weights.sparsified import SparsifiedWeight

_MEMBER_BYTES = 1 << 17
"""A smaller dense gradient is cheaper to send in the worker's answer."""
_ROWS = ", rows"
"""Ends the name of the member for a `TableGradient`. The same table may get a dense gradient from another batch."""


class SharedPlacement(AbstractPlacement):
    """Moves each storage of the model's parameters into shared memory, one at a time, and back in the end.

    Keyed tables are there already.
    """

    def __init__(self, model: torch.nn.Module, num_slots: int) -> None:
        self._model, self._num_slots, self._parameters = model, num_slots, dict[str, Any]()
        self._storages = SharedStorages(functools.partial(_views_in, model))
        self._waiting = SharedWaiting(self._storages)
        self._server: Server | None = None
        self._group: AccumulatorGroup | None = None

    def prepare(self, parameters: Mapping[str, Any]) -> Hashable:
        for name, parameter in parameters.items():
            if not parameter.is_cpu or parameter.layout is not torch.strided:
                raise InvalidArgumentError(
                    f"model: {name}: expected a dense parameter on the CPU, got a {parameter.layout} one on "
                    f"{parameter.device}; call model.cpu(). Tables on meta need a target on Ray"
                )
        self._parameters = dict(parameters)
        self._waiting.follow(parameters)
        self._storages.share(parameters)
        addresses = self._storages.addresses()
        return tuple(self._waiting.weights), tuple(
            (one.own.table.handle, one.dtype) if type(one) is KeyedWeight else (addresses.get(name), geometry_of(one))
            for name, one in parameters.items()
        )

    def link(self) -> _Link:
        tables, members = sparse_tables(self._model), dict[str, SparseSpec | DenseSpec]()
        # Include frozen parameters: once unfrozen they must be summed in the round too, or rounding differs.
        for name, one in self._parameters.items():
            if one.dtype in (torch.float32, torch.float64) and id(one) in tables:
                members[name] = sparse_spec(one, one.dtype, "SUM")
            elif one.dtype in (torch.float32, torch.float64) and one.nbytes >= _MEMBER_BYTES:
                members[name] = DenseSpec(
                    one.dtype, None, "SUM"
                )  # with a shape, a take would make zeros if it had none
        for name, one in self._waiting.weights.items():
            if name in members:
                members[name + _ROWS] = sparse_spec(one, one.dtype, "SUM")
        if self._group is not None and self._group.members != members:
            self._group.close(for_all=True)
            self._group = None
        if self._group is None and members:
            self._server = self._server or private_server()
            # The merge has all cores, as the workers wait for it. They share the cores for their own gradients.
            cores = len(os.sched_getaffinity(0))
            self._group = self._server.group(
                members, order="worker", max_per_worker=1, expected_workers=self._num_slots, num_threads=cores
            )
        return _Link(self._group, {address: name for name, address in self._storages.addresses().items()})

    def reduce(self, thing: Any) -> Any:
        if type(thing) is KeyedWeight and any(thing is one for one in self._parameters.values()):
            return thing.reduce_for_worker()
        if type(thing) is SparsifiedWeight and thing.policy.sharing is self._waiting and thing.numel():
            arguments = (self._storages.find(thing), *geometry_of(thing)), thing.requires_grad
            return workers_weight, arguments, thing.users_attributes() or None, None, None, set_attributes
        if _is_view(thing) and (address := self._storages.find(thing)):
            return shared_tensor, (address, *geometry_of(thing))
        return NotImplemented

    def begin(self) -> int:
        return 0 if self._group is None else self._group.global_step

    def parcels(self) -> Mapping[Hashable, Parcel]:
        if not self._waiting.weights:
            return {}
        return {"waiting": self._waiting.parcel()}

    def collect(self, notes: Sequence[Any]) -> Mapping[str, Any]:
        if self._group is None:
            return {}
        sums = take_grad(self._group, len(notes), timeout=0)
        for uses in notes:
            self._waiting.note_uses(uses)
        for name in self._waiting.weights:
            if (sparse := sums.pop(name + _ROWS, None)) is not None:
                rows = TableGradient.of(sparse.indices().numpy()[0], sparse.values(), sparse.shape)
                other = sums[name]
                sums[name] = rows if other is None else rows + other
        return sums

    def abort(self) -> None:
        if self._group is not None:
            with contextlib.suppress(GradQuorumError):  # the first error says more
                drop_round(self._group)
                if self._group.num_undelivered:  # Ctrl-C came during its take
                    self._group.take(1)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
        self._waiting.follow({})
        self._storages.close()


def _views_in(model: torch.nn.Module) -> Iterator[torch.Tensor]:
    """Yield the buffers and attributes that may be views of parameters."""
    for module in model.modules():
        yield from filter(_is_view, (*vars(module).values(), *module.buffers(recurse=False)))


def _is_view(thing: Any) -> bool:
    """Tell whether this is a tensor that may share a parameter's memory, and is no more than that."""
    return type(thing) is torch.Tensor and thing.layout is torch.strided and thing.is_cpu and not thing.requires_grad


class _Link(AbstractLink):
    def __init__(self, group: AccumulatorGroup | None, names: dict[Address, str]) -> None:
        self._group, self._names = group, names
        self._is_sparse = {name: isinstance(spec, SparseSpec) for name, spec in group.members.items()} if group else {}
        self._places: dict[str, Places] = {}
        self._whole_uses: dict[str, str] = {}

    def receive(self, key: str, content: bytes) -> None:
        self._places = decode(content)

    @contextlib.contextmanager
    def computing(self, parameters: Mapping[str, torch.Tensor], trace_writes: bool) -> Iterator[None]:
        written, tables = [], {}
        with contextlib.ExitStack() as stack:
            if trace_writes:
                written = stack.enter_context(noting_writes(self._names))
            for name, one in parameters.items():
                if type(one) is SparsifiedWeight and isinstance(one.waiting, ChiefsRows):
                    stack.enter_context(one.waiting.computing(name, one, self._places.get(name)))
                    tables[name] = one.waiting
            yield
        if written:
            raise write_error(self._names[written[0]])
        self._whole_uses = {name: one.whole_use for name, one in tables.items() if one.whole_use}

    def offer(self, gradients: dict[str, Any], task: Task) -> dict[str, str]:
        """Return the sparsified tables that the batch has used whole, each with that use."""
        for name in [name for name, one in gradients.items() if type(one) is TableGradient]:
            if has_rows(gradients[name]) and name + _ROWS in self._is_sparse:
                gradients[name + _ROWS] = gradients.pop(name)
            else:
                gradients[name] = gradients[name].dense()
        if self._group is not None:
            fitting = [name for name, is_sparse in self._is_sparse.items() if _fits(gradients.get(name), is_sparse)]
            offer(self._group, {name: as_slices(gradients.pop(name)) for name in fitting}, task)
        return self._whole_uses


def _fits(gradient: Any, is_sparse: bool) -> bool:
    if gradient is None or type(gradient) in (KeyedGradient, TableGradient):
        return gradient is not None
    return bool(gradient.is_sparse and gradient.sparse_dim() == 1 if is_sparse else gradient.layout is torch.strided)
