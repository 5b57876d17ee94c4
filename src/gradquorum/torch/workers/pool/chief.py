"""The chief's part of `WorkerPool.backward`: it sends the model to the workers, and assigns their gradients.

The model and `loss_of` are pickled once, as the job. Later changes are pickled separately, as parcels: those to
buffers, attributes and PyTorch settings (such as autocast), and those that the mirror finds in all else that `loss_of`
reaches.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Generator, Hashable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.pool.mirror.chief import ChiefMirror
from gradquorum.pool.mirror.snapshots import Snapshot
from gradquorum.pool.pickling import Call, Packer, PicklingRules, reduce_global_generator, unpack
from gradquorum.pool.work import AbstractWork
from gradquorum.pool.worker import Parcel, Task
from gradquorum.torch import _compat
from gradquorum.torch.tensors import like_parameter
from gradquorum.torch.workers.pool.advice import Advisor
from gradquorum.torch.workers.pool.anatomy import SharingAnatomy, TorchAnatomy
from gradquorum.torch.workers.pool.pickling import as_input, as_state, as_variable, cloned, reduce_parameter
from gradquorum.torch.workers.pool.placement import AbstractPlacement
from gradquorum.torch.workers.pool.serial import SerialJob, add_gradients
from gradquorum.torch.workers.pool.state import Change, Key, ModelState, StateWatch
from gradquorum.torch.workers.pool.worker import SETTINGS, BatchResult, Job, Model, Settings


class BackwardStep(NamedTuple):
    """The result of one step of `gradquorum.torch.WorkerPool.backward`.

    Attributes:
        number: the value of the pool's `step` when this step began.
        loss: the mean of the batches' losses, weighted if the batches have weights; NaN if all weights are 0.
        outputs: for each batch, in order, the extra value that `loss_of` returned with the loss, or None.
        num_batches: the number of batches in the step. Only the last step may have fewer than `batches_per_step`.
    """

    number: int
    loss: float
    outputs: list[Any]
    num_batches: int


def parts_of(root: Any) -> Model:
    """Collect the modules and parameters of the model `root`. Raise if a lazy module has not been initialized."""
    model = Model.of(root)
    for name, parameter in model.parameters.items():
        if torch.nn.parameter.is_lazy(parameter):
            raise InvalidArgumentError(
                f"model: {name}: this parameter of a lazy module is not initialized; run the model once first"
            )
    return model


@contextlib.contextmanager
def _using_threads(count: int | None) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        if count is not None and count != torch.get_num_threads():
            stack.callback(torch.set_num_threads, torch.get_num_threads())
            torch.set_num_threads(count)
        yield


class Backward(AbstractWork[BackwardStep, BatchResult]):
    """The state of one loop over `WorkerPool.backward`. If the model's structure changes, the workers get a new job."""

    def __init__(
        self,
        root: Any,
        loss_of: Callable[..., Any],
        placement: AbstractPlacement,
        threads: int | None,
        scratch_writes: bool,
        advisor: Advisor,
    ) -> None:
        """Pickle the job for the model `root`. `threads` is the number per worker, or None without workers."""
        self._root, self._loss_of, self._placement = root, loss_of, placement
        self._num_threads = threads
        self._scratch_writes = scratch_writes
        self._advisor = advisor
        advisor.skipped.begin_loop()
        self._structure: object = None
        self._serial: SerialJob | None = None
        """The job if it runs in this process. The placement serves only one job at a time."""
        self._late_code: list[object] = []
        self._refresh_job(is_here=threads is None)

    # Sending the model and the batches

    def _refresh_job(self, *, is_here: bool) -> None:
        """Make a new job if the model's modules, parameters or hooks have changed, or if the placement needs one."""
        model = parts_of(self._root)
        hooks = [list(hooks) for one in model.modules.values() for hooks in _compat.call_hooks(one) if hooks]
        parts = [(name, id(one)) for named in (model.modules, model.parameters) for name, one in named.items()]
        structure = is_here, parts, [] if is_here else hooks, self._placement.prepare(model.parameters)
        if structure == self._structure:
            return
        self._structure = None  # If pickling fails, the next call must try again.
        self._model = model  # Holding the model keeps its parts' ids from being reused.
        if is_here:
            self._serial = SerialJob(model, self._loss_of, self._placement.link())
        else:
            self._mirror_model(model)
        self._structure = structure

    def _mirror_model(self, model: Model) -> None:
        """Record the state of the model and of `loss_of`, and pickle them for the workers."""
        self._known = model.known()
        """The modules and parameters. Parcels refer to them instead of containing copies."""
        self._anatomy = TorchAnatomy(PicklingRules(self._known, as_variable))
        with self._anatomy.reading_once():
            sharing = SharingAnatomy(self._anatomy, self._placement.reduce)
            modules = model.modules.values()
            self._mirror = ChiefMirror(self._loss_of, "loss_of", sharing, instances=modules, late_code=self._late_code)
            self._late_code = self._mirror.late_code
            self._state = ModelState(model.modules)
            self._watch = StateWatch(self._state, self._anatomy, self._mirror.graph)
        for scaler in self._mirror.graph.reach.leaves:
            if isinstance(scaler, torch.GradScaler):  # It cannot step until it has scaled something in this process.
                scaler.scale(torch.zeros((), device="cpu"))
        self.job = self._pack_job(model)
        self._parcels: dict[Hashable, Parcel] = {}
        self._settings: Settings | None = None

    def _pack_job(self, model: Model) -> Parcel:
        own = {id(parameter) for parameter in model.parameters.values()}

        def reduce(thing: Any) -> Any:
            for reducer in (self._placement.reduce, reduce_global_generator):
                if (found := reducer(thing)) is not NotImplemented:
                    return found
            # Another parameter may be a teacher's. A worker rejects a loss that trains it.
            if id(thing) in own or type(thing) is torch.nn.Parameter:
                return reduce_parameter(thing)
            return as_state(thing)

        packer = Packer(is_job=True)
        link = self._placement.link()
        layout = self._mirror.graph.layout()
        packer.add(model, "model", reduce, may_omit=True).add(layout, "loss_of", reduce, may_omit=True)
        packer.add(Call(Job, (model, layout, link, self._num_threads, self._scratch_writes)), "model")
        return Parcel(packer.finish(), self._anatomy.rules)

    def pack(self, batch: Any, what: str) -> bytes:
        return Packer().add(batch, what, as_input).finish()

    def copy(self, batch: Any, what: str) -> object:
        return cloned(batch, what, as_input)

    def weigh(self, weights: list[float]) -> list[float]:
        total = math.fsum(weights)
        return [weight / total if total else 0.0 for weight in weights]

    def begin(self, *, is_here: bool) -> int:
        self._refresh_job(is_here=is_here)
        if not is_here:
            self._pack_changes()
            if self._mirror.is_outdated:
                self._structure = None
                self._refresh_job(is_here=False)
                self._pack_changes()
        return self._placement.begin()

    def run_here(self, tasks: Sequence[Task], batches: Sequence[object], *, is_single: bool) -> Generator[BatchResult]:
        assert self._serial is not None
        # A resumed run fills a cache in another step than an unbroken run, so such a step must round as a worker does.
        with _using_threads(self._num_threads if is_single else None):
            yield from self._serial.run(tasks, batches)

    def after_body(self) -> None:
        self._advisor.skipped.after_body()

    def after_last_step(self) -> None:
        self._advisor.after_last_step()

    def _pack_changes(self) -> None:
        """Pickle a parcel for each value that has changed since the last step."""
        with self._anatomy.reading_once():
            for key in self._watch.changes(self._has_changed):
                with self._advisor.sending(self._state.name_of(key)):
                    self._pack_state(key)
            self._mirror.update(self._advisor.sending)
        settings = Settings.of(self._model.parameters.values())
        if settings != self._settings:
            self._settings, self._parcels[SETTINGS] = settings, Parcel(Packer().add(settings, "settings").finish())

    def _has_changed(self, snapshot: Snapshot, key: Key) -> bool:
        return key in self._watch.due or self._mirror.has_changed(snapshot, functools.partial(self._state.name_of, key))

    def _pack_state(self, key: Key) -> None:
        """Pickle the current value of one buffer or attribute as a parcel."""
        value, name = self._state.get(key), f"model: {self._state.name_of(key)}"
        self._watch.accept(key)
        change = Change(value, value is self._state.first.get(key))
        self._parcels[key] = Parcel(self._mirror.pack(change, name, as_state))

    def parcels(self, wanted: set[Any]) -> Mapping[Hashable, Parcel]:
        for key in wanted - self._parcels.keys():
            self._pack_state(key)
        return {**self._mirror.parcels, **self._parcels, **self._placement.parcels()}

    # Receiving the results

    def unpack(self, result: bytes) -> BatchResult:
        returned, submitted = unpack(result)
        return BatchResult(*returned, *submitted)

    def finish(self, number: int, results: list[BatchResult], weights: list[float]) -> BackwardStep:
        # The placement has summed the gradients that the links have submitted. The results hold the rest.
        sums = dict(self._placement.collect([result.report for result in results]))
        for result in results:
            add_gradients(sums, result.gradients)
        if results[0].statistics:
            self._state.apply(results[0].statistics)
        self._assign(sums)
        self._advisor.after_backward(self._model.parameters, sums)
        terms = [result.loss * share for result, share in zip(results, weights, strict=True) if share]
        return BackwardStep(number, sum(terms) if terms else math.nan, [one.output for one in results], len(results))

    def _assign(self, sums: Mapping[str, Any]) -> None:
        """Replace each `.grad`, and run the parameters' gradient hooks as a backward pass would."""
        hooked = {}
        for name, parameter in self._model.parameters.items():
            gradient = sums.get(name)
            if gradient is not None:
                gradient = gradient.coalesce() if gradient.is_sparse else like_parameter(gradient, parameter)
                if any(_compat.gradient_hooks(parameter)):
                    hooked[parameter], gradient = gradient, None
            parameter.grad = gradient
        if hooked:
            torch.autograd.backward(list(hooked), list(hooked.values()))
        for parameter in hooked:
            if parameter.grad is not None and parameter.grad.is_sparse:
                parameter.grad = parameter.grad.coalesce()

    def abort(self) -> None:
        self._placement.abort()
