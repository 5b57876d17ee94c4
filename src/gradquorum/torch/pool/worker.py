"""A worker of a `WorkerPool`, which computes the gradient of one batch at a time on a copy of the model."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, cast

import torch

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.pool.mirror.graph import ObjectGraph
from gradquorum.pool.mirror.guards import Guard
from gradquorum.pool.mirror.worker import Layout, Place, WorkerMirror
from gradquorum.pool.pickling import Known, Packer, PicklingRules, unpack
from gradquorum.pool.worker import AbstractJob, Answer, Task, seeded
from gradquorum.torch import _compat
from gradquorum.torch.nn.fuse import fuse_bag
from gradquorum.torch.pool.anatomy import GuardedAnatomy, PlainAnatomy, TorchAnatomy
from gradquorum.torch.pool.captures import foreign_tensor, name_in
from gradquorum.torch.pool.pickling import as_state, as_variable, by_value, has_graph
from gradquorum.torch.pool.placement import AbstractLink, write_error
from gradquorum.torch.pool.state import Change, Key, WorkerState
from gradquorum.torch.pool.totals import CURE

SETTINGS = 0
"""The key of the `Settings` parcel. A buffer or attribute has a tuple key, and the link's parcels have string keys."""
LAST_STEP = 1
"""The key of an empty parcel that announces the loop's last step.

In that step, the worker checks the model's buffers and attributes for changes more thoroughly than usual.
"""
_LOST_WRITE = (
    f"loss_of updates {{name}}, but each worker has its own copy, so your process would miss the updates. {CURE}. "
    "If the loss needs this state, as with a moving average or a memory bank, keep the value itself in a buffer or "
    "attribute of the model, not in a helper object. Create random generators before the loop, and keep timers in "
    "local variables"
)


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
            torch.get_autocast_dtype("cpu") if torch.is_autocast_enabled("cpu") else None,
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


class Job(AbstractJob):
    """Runs `loss_of` and the backward pass.

    A task's result holds the changed buffers and attributes, the loss, and the gradients that the link has not
    submitted. If `loss_of` returns ``(loss, output)``, the result also holds `output`.
    """

    def __init__(
        self, model: Model, layout: Layout, others: list[torch.Tensor], link: AbstractLink, num_threads: int | None
    ) -> None:
        """Set up the worker's model.

        `others` are the job's parameters outside the model. `num_threads` is None if the job runs in the chief.
        """
        self._others = others
        self._model, self._link, self._is_inline = model, link, num_threads is None
        for module in model.modules.values():
            # Make each sparse `EmbeddingBag` produce coalesced gradients. The pool would have to coalesce them anyway.
            fuse_bag(module)
        self._known = model.known()
        self._mirror = WorkerMirror(layout, TorchAnatomy(self.rules()))
        self._state = WorkerState(model.modules, PlainAnatomy(self.rules()))
        self._autocast_dtype, self._is_first = None, True
        self._batches: dict[int, object] = {}
        """The unpickled batches that have not run yet. The key is `Task.slot`."""
        if num_threads is not None:
            torch.set_num_threads(num_threads)

    def receive(self, key: Any, content: bytes) -> None:
        if isinstance(key, str):
            self._link.receive(key, content)
        elif key == LAST_STEP:
            self._state.verifies_all = True
        elif key == SETTINGS:
            [settings] = unpack(content)
            settings.adopt(self._model.parameters.values())
            self._autocast_dtype = settings.autocast_dtype
        elif isinstance(key, Place):
            self._state.accept_holders(self._mirror.receive(key, content))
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
            self._state.accept(key)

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

    @functools.cached_property
    def _guard(self) -> Guard:
        """It is created on first use, when the modules' variables are set."""
        anatomy = GuardedAnatomy(self.rules())
        graph = ObjectGraph(self._mirror.function, "loss_of", anatomy, self._model.modules.values())
        self._state.attach_objects(graph)
        return Guard(graph, self._mirror.layout, _LOST_WRITE, self._state.holds)

    def run(self, task: Task) -> Answer:
        before = self._identities()
        self._guard.before_batch(task)
        loss, output, gradients = self._compute(self._batches.pop(task.slot), task)
        after = self._identities()
        if after != before:
            raise write_error(next(name for name in (*before, *after) if before.get(name) != after.get(name)))
        if self._is_first or any(one.grad is not None for one in self._others):
            self._check_leaves(loss)
            self._is_first = False
        changes = self._state.changes()
        self._state.verifies_all = False
        # The chief keeps only the changes that the step's first batch made to buffers and attributes.
        packer = self._pack_state(changes if task.slot == 0 else {})
        packer.add((loss.item(), output), "the output of loss_of", by_value)
        if suspects := self._guard.after_batch():
            self._guard.check(suspects, functools.partial(self._repeat, task, self._pack_state(changes).finish()))
            changes |= self._state.changes()
        report = self._link.submit(gradients, task)
        gradients = {name: one.coalesce() if one.is_sparse else one for name, one in gradients.items()}
        return Answer(packer.add((gradients, report), "the gradients", by_value).finish(), list(changes))

    def _compute(self, batch: object, task: Task) -> tuple[torch.Tensor, object, dict[str, torch.Tensor]]:
        """Return a batch's loss, its output and its gradients. The parameters are left without gradients."""
        parameters = self._model.parameters
        # `loss_of` must not write to parameters. `trace_writes` enables an extra, slow check for such writes.
        # Such a write can crash a worker, and `is_suspect` means that a worker has already died on this task.
        trace_writes = self._is_first or task.is_suspect or self._is_inline
        seeding = seeded(task, self._mirror.generators(), is_inline=self._is_inline)
        try:
            with self._link.computing(parameters, trace_writes), seeding:
                loss, output = self._backward(batch, task.weight)
        finally:
            gradients = {name: one.grad for name, one in parameters.items() if one.grad is not None}
            for name in gradients:
                parameters[name].grad = None
        return loss, output, gradients

    def _pack_state(self, changes: Mapping[Key, Change]) -> Packer:
        detached = {key: _without_graph(change) for key, change in changes.items()}
        packer = Packer(self._known, stays_here=self._is_inline)
        return packer.add(detached, "the state that loss_of has left on the model", as_state)

    def _repeat(self, task: Task, state: bytes) -> None:
        """Compute a batch again, after restoring the buffers and attributes that `_pack_state` has saved."""
        self._state.apply(unpack(state, self._known)[0])
        self._compute(unpack(task.batch)[0], task)

    def rules(self) -> PicklingRules:
        return PicklingRules(self._known, as_variable)

    def reusable(self) -> object:
        """Return tensors that keep the parameters' shared memory mapped, so that the next job avoids page faults."""
        return [one.detach() for one in self._model.parameters.values() if type(one) is torch.nn.Parameter]

    def _identities(self) -> dict[str, tuple[Any, ...]]:
        """Return each parameter's id, version counter and data pointer. Comparing them detects a write."""
        return {
            f"{path}.{name}".lstrip("."): (id(one), _compat.version_of(one), _address(one))
            for path, module in self._model.modules.items()
            for name, one in _compat.own_parameters(module).items()
            if one is not None
        }

    def _backward(self, batch: Any, share: float) -> tuple[Any, Any]:
        dtype = self._autocast_dtype
        with torch.enable_grad():
            # Disable autocast's weight cache. A job in the chief's process may run inside the user's autocast context,
            # where the cache would keep outdated parameter values.
            with torch.autocast("cpu", dtype, enabled=dtype is not None, cache_enabled=False):
                returned: Any = self._mirror.function(self._model.root, batch)
            loss, output = returned if isinstance(returned, tuple | list) and len(returned) == 2 else (returned, None)
            _check_loss(loss, needs_gradient=share > 0)
            if any(parameter.grad is not None for parameter in self._model.parameters.values()):
                raise InvalidArgumentError(
                    "loss_of computed gradients, but must only return the loss; remove its backward() call, "
                    "because the pool runs the backward pass"
                )
            # `share` is the batch's weight in the step's mean. A batch with weight 0 may be empty and have a NaN loss.
            if share > 0:
                (loss * share).backward()
        return loss, output

    def _check_leaves(self, loss: Any) -> None:
        """Reject a loss that trains parameters outside the model, such as those of a model in a global variable."""
        nodes, seen = [loss.grad_fn], set()
        while nodes:
            node = nodes.pop()
            if node is not None and node not in seen:
                seen.add(node)
                leaf = getattr(node, "variable", None)
                if isinstance(leaf, torch.nn.Parameter) and id(leaf) not in self._known.places:
                    raise foreign_tensor(f"loss_of: {name_in(self._mirror.function, leaf)}", leaf)
                nodes += [following for following, _ in node.next_functions]


def _address(parameter: torch.Tensor) -> int:
    # Bypass `__torch_function__`, or `data_ptr` would make a table apply the deferred updates of all its rows.
    with _compat.unguarded():
        return torch.Tensor.data_ptr(parameter) if parameter.layout is torch.strided and parameter.numel() else 0


def _without_graph(change: Change) -> Change:
    """Detach a tensor that was modified in place, such as a queue of activations, so that its values can be sent."""
    return change._replace(value=change.value.detach()) if change.is_in_place and has_graph(change.value) else change


def _check_loss(loss: Any, needs_gradient: bool) -> None:
    if not isinstance(loss, torch.Tensor) or loss.numel() != 1 or not loss.is_floating_point():
        got = f"a {loss.dtype} tensor {list(loss.shape)}" if isinstance(loss, torch.Tensor) else type(loss).__name__
        raise InvalidArgumentError(
            f"loss_of: expected it to return a tensor with one element, or (loss, anything); got {got}. For the losses "
            "of several examples, return their mean()"
        )
    if needs_gradient and not loss.requires_grad:
        raise InvalidArgumentError(
            "loss_of: expected a loss that depends on the model's parameters, got one that does not require grad; "
            "do not detach it, and leave backward() to the pool. Use weight 0 for a batch without examples"
        )
