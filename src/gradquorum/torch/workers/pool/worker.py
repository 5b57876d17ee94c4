"""A worker of a `WorkerPool`, which computes the gradient of one batch at a time on a copy of the model."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple, cast

import torch

from gradquorum.pool.fallback import WriteError
from gradquorum.pool.mirror.graph import ObjectGraph
from gradquorum.pool.mirror.worker import Layout, Place, WorkerMirror
from gradquorum.pool.mirror.writes import WriteWatch
from gradquorum.pool.pickling import Known, Packer, PicklingRules, unpack
from gradquorum.pool.worker import AbstractJob, Answer, Task, seeded
from gradquorum.torch import _compat
from gradquorum.torch.nn.fuse import fuse_bag
from gradquorum.torch.workers.pool.anatomy import SharingAnatomy, TorchAnatomy
from gradquorum.torch.workers.pool.loss import Loss
from gradquorum.torch.workers.pool.pickling import as_variable, by_value
from gradquorum.torch.workers.pool.placement import AbstractLink
from gradquorum.torch.workers.pool.state import Change, Key, ModelState, StateWatch

SETTINGS = 0
"""The key of the `Settings` parcel. A buffer or attribute has a tuple key, and the link's parcels have string keys."""


def autocast_dtype() -> torch.dtype | None:
    """Return the dtype of the calling thread's autocast on the CPU, or None if that is off."""
    return torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else None


class Settings(NamedTuple):
    """The chief's global PyTorch settings, and each parameter's `requires_grad`."""

    requires_grad: tuple[bool, ...]
    default_dtype: Any
    autocast_dtype: Any
    """None if autocast is off."""
    determinism: int
    detects_anomalies: bool
    uses_mkldnn: bool

    @classmethod
    def of(cls, parameters: Any) -> Settings:
        """Return the settings of the calling thread."""
        return cls(
            tuple([parameter.requires_grad for parameter in parameters]),
            torch.get_default_dtype(),
            autocast_dtype(),
            torch.get_deterministic_debug_mode(),
            torch.is_anomaly_enabled(),
            bool(torch.backends.mkldnn.enabled),
        )

    def adopt(self, parameters: Any) -> None:
        """Apply these settings to the calling thread, except for autocast."""
        for parameter, requires_grad in zip(parameters, self.requires_grad, strict=True):
            if parameter.requires_grad != requires_grad:
                parameter.requires_grad_(requires_grad)
        torch.set_default_dtype(self.default_dtype)
        torch.set_deterministic_debug_mode(self.determinism)
        torch.set_anomaly_enabled(self.detects_anomalies, torch.is_anomaly_check_nan_enabled())
        torch.backends.mkldnn.enabled = self.uses_mkldnn  # type: ignore[assignment]


class Model(NamedTuple):
    """A model with its modules and parameters by name, in the same order in the chief and in the workers."""

    root: Any
    modules: dict[str, Any]
    parameters: dict[str, Any]

    @classmethod
    def of(cls, root: Any) -> Model:
        """Collect the current modules and parameters of a model."""
        return cls(root, dict(root.named_modules()), dict(root.named_parameters()))

    def known(self) -> Known:
        """Return the modules and parameters, so that pickling can refer to them instead of copying them."""
        return Known([*self.modules.values(), *self.parameters.values()])


class BatchResult(NamedTuple):
    """What the chief gets for one batch."""

    statistics: dict[Key, Change]
    """The new running statistics, if a worker has computed the step's first batch."""
    loss: float
    output: object
    gradients: dict[str, torch.Tensor]
    """The gradients that the link has not submitted."""
    report: object
    """The result of `AbstractLink.submit`."""


class _Watch:
    """Finds what a batch has written to a worker's model, or to anything else that `loss_of` reaches."""

    def __init__(self, state: ModelState, anatomy: TorchAnatomy, mirror: WorkerMirror, scratch_writes: bool) -> None:
        self._state = state
        self._scratch_writes = scratch_writes
        graph = ObjectGraph(mirror.function, "loss_of", anatomy, state.modules)
        self.reached = graph.reach.leaves
        self._entries = StateWatch(state, anatomy, graph)
        self._objects = WriteWatch(graph, mirror.layout)
        self._structure = state.structure()

    def accept(self, keys: set[Key], ids: set[int]) -> None:
        """Record that the chief has sent the entries `keys`, and has changed the objects with these `ids` in place."""
        for key in keys:
            self._entries.accept(key)
        if ids:
            for key in self._entries.changes(lambda snapshot, _: snapshot.holds_any(ids)):
                self._entries.accept(key)
            if not self._scratch_writes:
                self._objects.accept(ids)

    def check(self) -> dict[Key, Change]:
        """Return the entries that have changed. Raise `WriteError` for any write that the chief would miss."""
        changes = self._entries.changes(lambda snapshot, _: snapshot.has_changed())
        if not self._scratch_writes:
            for key in changes:
                if not self._state.is_statistic(key):
                    raise WriteError(self._state.name_of(key))
            if self._structure.have_changed():
                raise WriteError("the model's layers or hooks")
            self._objects.check()
        return changes


class Job(AbstractJob):
    """Runs `loss_of` and the backward pass. A task's result is a `BatchResult`."""

    def __init__(
        self, model: Model, layout: Layout, link: AbstractLink, num_threads: int, scratch_writes: bool
    ) -> None:
        self._model = model
        self._link = link
        self._scratch_writes = scratch_writes
        for module in model.modules.values():
            # Make each sparse `EmbeddingBag` produce coalesced gradients. The pool would have to coalesce them anyway.
            fuse_bag(module)
        self._known = model.known()
        self._mirror = WorkerMirror(layout, TorchAnatomy(self.rules()))
        self._state = ModelState(model.modules)
        self._watch: _Watch | None = None
        """It is created just before the first batch, when the modules' variables are set."""
        self._received_keys: set[Key] = set()
        self._received_ids: set[int] = set()
        """The arguments of the next `_Watch.accept`."""
        self._autocast_dtype = None
        self._batches: dict[int, object] = {}
        """The unpickled batches that have not run yet. The key is `Task.slot`."""
        torch.set_num_threads(num_threads)

    def receive(self, key: Any, content: bytes) -> None:
        if isinstance(key, str):
            self._link.receive(key, content)
        elif key == SETTINGS:
            [settings] = unpack(content)
            settings.adopt(self._model.parameters.values())
            self._autocast_dtype = settings.autocast_dtype
        elif isinstance(key, Place):
            self._received_ids.update(self._mirror.receive(key, content))
        else:
            value = cast(Change, self._mirror.unpack(key, content))
            # If the chief modified a buffer or attribute in place, do the same here, because `loss_of` may hold its own
            # reference to the object. `first` is the object that the model held when the job began.
            first = self._state.first.get(key) if value.is_in_place else None
            if isinstance(first, torch.Tensor) and type(value.value) is torch.Tensor and not first.is_sparse:
                # Set `.data` instead of calling `copy_`: the old memory may be the chief's, which is read-only here.
                first.detach_().data = value.value
                self._state.set(key, first)
            else:
                self._state.set(key, value.value, first)
            self._received_keys.add(key)
            if first is not None and not self._state.is_statistic(key):
                self._received_ids.add(id(first))

    @contextlib.contextmanager
    def together(self, tasks: Sequence[Task]) -> Iterator[int]:
        """Unpickle the batches of `tasks`, and yield the number of tasks that can run."""
        self._batches = {tasks[0].slot: unpack(tasks[0].batch)[0]}
        # If a later batch fails to unpickle, run only the batches before it. The chief resends the rest, so the bad
        # batch eventually comes first, and the line above raises its error.
        with contextlib.suppress(Exception):
            for task in tasks[1:]:
                [self._batches[task.slot]] = unpack(task.batch)
        with self._link.together(list(self._batches.values())):
            yield len(self._batches)

    def run(self, task: Task) -> Answer:
        parameters = self._model.parameters
        # A write to a parameter can crash a worker, and `is_suspect` means that a worker has already died on this task.
        trace_writes = self._watch is None or task.is_suspect
        watch = self._updated_watch()
        before = self._identities()
        with self._link.computing(parameters, trace_writes), seeded(task, self._mirror.generators()):
            loss, output = self._loss.forward(self._batches.pop(task.slot), task.weight, self._autocast_dtype)
            gradients = self._loss.backward(loss, task.weight)
        after = self._identities()
        if after != before:
            raise WriteError(next(name for name in (*before, *after) if before.get(name) != after.get(name)))
        changes = watch.check()
        statistics = {key: one for key, one in changes.items() if task.slot == 0 and self._state.is_statistic(key)}
        # Pickle the output first. If that fails, no gradient must have been submitted.
        packer = Packer().add((statistics, loss.item(), output), "the output of loss_of", by_value)
        report = self._link.submit(gradients, task)
        gradients = {name: one.coalesce() if one.is_sparse else one for name, one in gradients.items()}
        return Answer(packer.add((gradients, report), "the gradients", by_value).finish(), list(changes))

    def _updated_watch(self) -> _Watch:
        """Return the watch, after it has recorded all that the chief has sent."""
        if self._watch is None:
            anatomy = SharingAnatomy(TorchAnatomy(self.rules()), self._link.reduce)
            self._watch = _Watch(self._state, anatomy, self._mirror, self._scratch_writes)
            self._loss = Loss(self._mirror.function, self._model.root, self._model.parameters, self._watch.reached)
        else:
            self._watch.accept(self._received_keys, self._received_ids)
        self._received_keys.clear()
        self._received_ids.clear()
        return self._watch

    def rules(self) -> PicklingRules:
        return PicklingRules(self._known, as_variable)

    def reusable(self) -> object:
        """Return tensors that keep the parameters' shared memory mapped, so that the next job avoids page faults."""
        return [one.detach() for one in self._model.parameters.values() if type(one) is torch.nn.Parameter]

    def _identities(self) -> dict[str, tuple[Any, ...]]:
        """Return each parameter's identity and settings. Comparing them detects a write."""
        return {
            f"{path}.{name}".lstrip("."): _identity(one)
            for path, module in self._model.modules.items()
            for name, one in _compat.own_parameters(module).items()
            if one is not None
        }


def _identity(parameter: torch.Tensor) -> tuple[object, ...]:
    attributes = []
    if type(parameter) is torch.nn.Parameter:  # The compiler adds private attributes.
        attributes = [id(value) for name, value in vars(parameter).items() if not name.startswith("_")]
    return id(parameter), _compat.version_of(parameter), _address(parameter), parameter.requires_grad, attributes


def _address(parameter: torch.Tensor) -> int:
    # Bypass `__torch_function__`, or `data_ptr` would make a table apply the deferred updates of all its rows.
    with _compat.unguarded():
        return torch.Tensor.data_ptr(parameter) if parameter.layout is torch.strided and parameter.numel() else 0
