"""Keeps a model's parameters where the workers of a `WorkerPool` on Ray can read them."""

from __future__ import annotations

import contextlib
from collections.abc import Hashable, Iterator, Mapping, Sequence
from typing import Any, cast

import torch

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.api.parameters import Parameters
from gradquorum.api.receiver import members_of
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.slices import check_group
from gradquorum.core.inputs.validation import CheckedGradient
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.pool.fallback import WriteError
from gradquorum.pool.pickling import decode, encode
from gradquorum.pool.worker import Parcel, Task
from gradquorum.targets.ray.client.client import ActorClient
from gradquorum.targets.ray.client.session import see_stamp
from gradquorum.targets.ray.options import Target
from gradquorum.torch.tensors import check_optimizers
from gradquorum.torch.weights.gradients import as_slices
from gradquorum.torch.weights.keyed.weight import is_keyed
from gradquorum.torch.workers.pool.pickling import bytes_of
from gradquorum.torch.workers.pool.placement import AbstractLink, AbstractPlacement
from gradquorum.torch.workers.pool.ray.lookahead import Lookahead
from gradquorum.torch.workers.pool.ray.tables import RayTables, choose_tables
from gradquorum.torch.workers.pool.ray.weight import reporting_deaths

_STAMP = "stamp"
"""The parcel with this key holds the id of the tables' latest update. A worker's lookups wait for that update."""


class RayPlacement(AbstractPlacement):
    """Places the tables and their gradients on the shards. All other parameters and gradients are in the chief."""

    def __init__(self, model: Any, target: Any, optimizer: Any, seed: int) -> None:
        if not isinstance(target, Target) and not (isinstance(target, str) and target == "ray"):
            raise InvalidArgumentError(
                f"target: expected None for this machine, 'ray' or a gradquorum.ray.Target, got {target!r}"
            )
        tables = choose_tables(model, check_optimizers(optimizer))
        self._members = {id(table.weight): name for name, table in tables.items()}
        """The member name of each table, keyed by the `id` of its weight."""
        self._split_parameters(dict(model.named_parameters()))
        self._tables = RayTables(tables, target, seed) if tables else None
        """The tables on the shards. `_tables.round` tracks their gradients in the current step."""
        self._bundles: dict[str, _Bundle] = {}
        self._parcels: dict[Hashable, Parcel] = {}

    @property
    def parameters(self) -> Parameters | None:
        if self._tables is None:
            return None
        self._tables.round.make_steps()  # Apply the updates that `optimizer.step()` has requested.
        return self._tables.params

    def _split_parameters(self, parameters: Mapping[str, Any]) -> None:
        """Fill `_names` with each table's member name, keyed by parameter name. Put other parameters in `_others`."""
        self._names = {name: self._members[id(one)] for name, one in parameters.items() if id(one) in self._members}
        self._others = {name: one for name, one in parameters.items() if name not in self._names}
        for name, one in self._others.items():
            if is_keyed(one):
                raise InvalidArgumentError(
                    f"model: {name}: keyed tables cannot be added after the pool has started; close the pool, and "
                    "create a new one"
                )
            if not one.is_cpu or one.layout is not torch.strided:
                raise InvalidArgumentError(
                    f"model: {name}: expected a dense parameter on the CPU, got layout {one.layout} on {one.device}; "
                    "a parameter may be on the meta device only if embeddings are the only layers that use it"
                )

    def prepare(self, parameters: Mapping[str, Any]) -> Hashable:
        if self._tables is not None:
            self._tables.check_on_shards()
        self._split_parameters(parameters)
        return tuple((one.shape, one.dtype) for one in self._others.values())

    def link(self) -> _Link:
        # A `_Bundle` is sent whole if any of its parameters changes, so keep frozen parameters apart from trained ones.
        self._bundles = {
            key: _Bundle({name: one for name, one in self._others.items() if one.requires_grad is is_trained})
            for key, is_trained in (("trained", True), ("frozen", False))
        }
        self._parcels = {}  # The initial values need no parcel, because they are pickled with the model.
        return _Link(None if self._tables is None else self._tables.group, self._names, self._bundles)

    def reduce(self, thing: Any) -> Any:
        return thing.reduce_for_worker() if id(thing) in self._members else NotImplemented

    def begin(self) -> int:
        for key, bundle in self._bundles.items():
            if bundle.find_change() is not None:
                self._parcels[key] = Parcel(bundle.read())
        if self._tables is None:
            return 0
        self._tables.check_all_loaded("backward")
        step = self._tables.round.begin()
        self._parcels[_STAMP] = Parcel(encode(self._tables.round.stamp))
        return step

    def parcels(self) -> Mapping[Hashable, Parcel]:
        return self._parcels

    def collect(self, reports: Sequence[Any]) -> Mapping[str, Any]:
        if self._tables is None:
            return {}
        reached = {name: self._names[name] for names in reports for name in names}
        self._tables.round.complete(len(reports), reached.values())
        return {name: self._tables.round.pending[member] for name, member in reached.items()}

    def abort(self) -> None:
        if self._tables is not None:
            self._tables.round.abort()

    def gathered(self, meta: bool) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext() if self._tables is None else self._tables.gathered(meta=meta)

    def close(self) -> None:
        self._bundles, self._parcels = {}, {}
        if self._tables is not None:
            self._tables.close()


class _Bundle:
    """Parameters that are sent in one parcel. `_content` is a copy of their bytes from when they were last sent."""

    def __init__(self, parameters: dict[str, Any]) -> None:
        self._parameters = parameters
        self.read()

    def read(self) -> bytes:
        """Record and return the parameters' current bytes."""
        self._content = b"".join([bytes_of(one) for one in self._parameters.values()])
        return self._content

    def write(self, content: bytes) -> None:
        """Overwrite a worker's parameters, which are contiguous, with the chief's bytes."""
        self._content = content
        for _, memory, start in self._places():
            memory.data[:] = memoryview(content)[start : start + len(memory)]

    def find_change(self) -> str | None:
        """Return the name of a changed parameter, or None.

        This compares bytes, because a write through `.data` does not bump a tensor's version counter.
        """
        return next((name for name, memory, at in self._places() if not self._content.startswith(memory, at)), None)

    def _places(self) -> Iterator[tuple[str, Any, int]]:
        """Yield each parameter's name, its current bytes, and its offset in the bundle's content."""
        start = 0
        for name, parameter in self._parameters.items():
            yield name, bytes_of(parameter), start
            start += parameter.nbytes

    def __reduce__(self) -> tuple[Any, ...]:
        return _Bundle, (self._parameters,)


class _Link(AbstractLink):
    def __init__(self, group: AccumulatorGroup | None, members: dict[str, str], bundles: dict[str, _Bundle]) -> None:
        self._group = group
        self._members = members
        """The member name of each table, keyed by parameter name."""
        self._bundles = bundles
        self._lookahead: Lookahead | None = None
        """Prefetches the rows that `_batches` will probably need."""
        self._batches: list[object] = []
        """The current batch, followed by the remaining batches that the chief sent with it."""
        self._queued: list[tuple[CheckedGradient, ApplyOptions]] = []
        """The tables' gradients, which are sent to the shards when the `together` context exits."""

    def receive(self, key: Any, content: bytes) -> None:
        if key == _STAMP and self._group is not None:
            see_stamp(cast(str, self._group._client.shared_name), decode(content))
        else:
            self._bundles[key].write(content)

    @contextlib.contextmanager
    def together(self, batches: Sequence[object]) -> Iterator[None]:
        self._batches = list(batches)
        try:
            yield
            if self._group is not None:
                with reporting_deaths():
                    cast(ActorClient, self._group._client).apply_together(self._queued)
        finally:
            self._batches = []
            self._queued = []
            if self._lookahead is not None:
                self._lookahead.forget_rows()

    @contextlib.contextmanager
    def computing(self, parameters: Mapping[str, Any], trace_writes: bool) -> Iterator[None]:
        if self._lookahead is None:
            self._lookahead = Lookahead({member: parameters[name] for name, member in self._members.items()})
        with self._lookahead.serving(self._batches):
            yield
        for bundle in self._bundles.values():
            if (name := bundle.find_change()) is not None:
                raise WriteError(name)

    def submit(self, gradients: dict[str, Any], task: Task) -> list[str]:
        """Queue the tables' gradients for submission, and return the names of the tables that have a gradient."""
        del self._batches[0]
        reached = [name for name in self._members if name in gradients]
        if self._group is not None:
            slices = {self._members[name]: as_slices(gradients.pop(name)) for name in reached}
            # Pass `task.slot`, the batch's index within the step, as the worker id. The group sums gradients in order
            # of worker id, so they are summed in batch order, no matter which worker computed them.
            options = ApplyOptions(task.local_step, task.slot, sequence=None, weight=1.0, zero_copy=False, timeout=None)
            checked = check_group(members_of(self._group), slices)
            self._group._raise_shape_error(checked, task.local_step)
            self._queued.append((checked, options))
        return reached
