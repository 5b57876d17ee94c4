"""A pool on one machine: the parameters are in shared memory, and large gradients go through a server's round."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any

import torch

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.api.server import Server, private_server
from gradquorum.core.errors import GradQuorumError, InvalidArgumentError
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.pool.group_pool import drop_round, offer
from gradquorum.pool.worker import Task
from gradquorum.torch.gradients import take_grad
from gradquorum.torch.modules import sparse_spec, sparse_tables
from gradquorum.torch.pool.local.memory import Address, Region, geometry_of, noting_writes, shared_tensor, view_of
from gradquorum.torch.pool.placement import AbstractLink, AbstractPlacement, write_error
from gradquorum.torch.weights.gradients import KeyedGradient, as_slices
from gradquorum.torch.weights.keyed import KeyedWeight

_MEMBER_BYTES = 1 << 17
"""A smaller dense gradient is cheaper to send in the worker's answer."""


class SharedPlacement(AbstractPlacement):
    """Moves each storage of the model's parameters into shared memory, one at a time, and back in the end.

    Keyed tables are there already.
    """

    def __init__(self, model: Any, num_slots: int) -> None:
        self._model, self._num_slots, self._parameters = model, num_slots, dict[str, Any]()
        self._regions: dict[int, Region] = {}
        """Those of the parameters, by the address of their storage in this process."""
        self._homes: dict[str, Region] = {}
        """The same, by parameter."""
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
        if any(_address(one) not in self._regions for one in parameters.values() if one.numel()):
            self._move_in()
        self._homes = {name: self._regions[_address(one)] for name, one in parameters.items() if one.numel()}
        if len(self._regions) > len(kept := set(self._homes.values())):
            self._regions = {address: region for address, region in self._regions.items() if region in kept}
        return tuple(
            (one.own.table.handle, one.dtype) if type(one) is KeyedWeight else (self._homes.get(name), geometry_of(one))
            for name, one in parameters.items()
        )

    def _move_in(self) -> None:
        """Move the storages that are new, as after ``weight.data = ...``: each to its old region, if that is free."""
        names = {_address(one): name for name, one in self._parameters.items() if one.numel()}
        names = {address: name for address, name in names.items() if address not in self._regions}
        sharers, regions = self._sharers(), dict[int, Region]()
        sizes = {address: sharers[address][0].untyped_storage().nbytes() for address in names}
        for address, name in names.items():
            old = self._homes.get(name)
            if old and not old.is_in_use and old.address.num_bytes == sizes[address] and old not in regions.values():
                regions[address] = old
        if new := [address for address in names if address not in regions]:
            regions.update(zip(new, Region.make([sizes[address] for address in new]), strict=True))
        for address, region in regions.items():
            self._regions[_rebind(sharers[address], region.fill(sharers[address][0].untyped_storage()))] = region

    def _sharers(self) -> dict[int, list[Any]]:
        """Return the parameters by storage, with the buffers and attributes that are views of them."""
        sharers: dict[int, list[Any]] = {}
        for parameter in self._parameters.values():
            if parameter.numel():
                sharers.setdefault(_address(parameter), []).append(parameter)
        for module in self._model.modules():
            for one in (*vars(module).values(), *module.buffers(recurse=False)):
                if _is_view(one) and _address(one) in sharers:
                    sharers[_address(one)].append(one)
        return sharers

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
        return _Link(self._group, {region.address: name for name, region in self._homes.items()})

    def reduce(self, thing: Any) -> Any:
        if type(thing) is KeyedWeight and any(thing is one for one in self._parameters.values()):
            return thing.reduce_for_worker()
        region = self._regions.get(_address(thing)) if _is_view(thing) else None
        return NotImplemented if region is None else (shared_tensor, (region.address, *geometry_of(thing)))

    def begin(self) -> int:
        return 0 if self._group is None else self._group.global_step

    def collect(self, notes: Sequence[Any]) -> Mapping[str, Any]:
        return {} if self._group is None else take_grad(self._group, len(notes), timeout=0)

    def abort(self) -> None:
        if self._group is not None:
            with contextlib.suppress(GradQuorumError):  # the first error says more
                drop_round(self._group)
                if self._group.num_undelivered:  # Ctrl-C came during its take
                    self._group.take(1)

    def close(self) -> None:
        if self._server is not None:
            self._server.close()
        self._homes, sharers = {}, self._sharers()
        while self._regions:
            if tensors := sharers.get(self._regions.popitem()[0]):
                _rebind(tensors, tensors[0].untyped_storage().clone())


def _address(tensor: Any) -> int:
    address: int = tensor.untyped_storage().data_ptr()
    return address


def _is_view(thing: Any) -> bool:
    """Tell whether this is a tensor that may share a parameter's memory, and is no more than that."""
    return type(thing) is torch.Tensor and thing.layout is torch.strided and thing.is_cpu and not thing.requires_grad


def _rebind(tensors: list[Any], storage: Any) -> int:
    for tensor in tensors:
        tensor.data = view_of(storage, *geometry_of(tensor))
    address: int = storage.data_ptr()
    return address


class _Link(AbstractLink):
    def __init__(self, group: AccumulatorGroup | None, names: dict[Address, str]) -> None:
        self._group, self._names = group, names
        self._is_sparse = {name: isinstance(spec, SparseSpec) for name, spec in group.members.items()} if group else {}

    @contextlib.contextmanager
    def computing(self, parameters: Mapping[str, Any], trace_writes: bool) -> Iterator[None]:
        if not trace_writes:
            yield
            return
        with noting_writes(self._names) as written:
            yield
        if written:
            raise write_error(self._names[written[0]])

    def offer(self, gradients: dict[str, Any], task: Task) -> None:
        if self._group is not None:
            fitting = [name for name, is_sparse in self._is_sparse.items() if _fits(gradients.get(name), is_sparse)]
            offer(self._group, {name: as_slices(gradients.pop(name)) for name in fitting}, task)


def _fits(gradient: Any, is_sparse: bool) -> bool:
    if gradient is None or type(gradient) is KeyedGradient:
        return gradient is not None
    return bool(gradient.is_sparse and gradient.sparse_dim() == 1 if is_sparse else gradient.layout is torch.strided)
