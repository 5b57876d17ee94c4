"""The chief's side of a pool's training loop, and the other code that the public pool classes share."""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import os
import reprlib
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from typing import Any, Self

from gradquorum.core.errors import ClosedError, InvalidArgumentError, show
from gradquorum.core.inputs.arguments import check_count, check_flag, check_timeout
from gradquorum.core.inputs.limits import MAX_WORKERS
from gradquorum.core.system.signals import HeldSignals
from gradquorum.pool.actors import ActorBackend, actor_options
from gradquorum.pool.backend import AbstractBackend, worker_environment
from gradquorum.pool.dispatcher import Dispatcher, Plan
from gradquorum.pool.fallback import Fallback, WriteError
from gradquorum.pool.generators import restoring_globals
from gradquorum.pool.pickling import ChiefOnly
from gradquorum.pool.processes import ProcessBackend
from gradquorum.pool.reader import Batch, BatchReader, find_stateful
from gradquorum.pool.stats import PoolStats, StepClock
from gradquorum.pool.unsent import UnsentError
from gradquorum.pool.work import AbstractWork, R, S
from gradquorum.pool.worker import Task, Worker

_logger = logging.getLogger("gradquorum")


class Steps(ChiefOnly, Iterator[S]):
    """An iterator over the steps of one loop of a pool. Each step is computed when it is requested."""

    def __init__(self, steps: Generator[S, None, None]) -> None:
        self._steps = steps
        # While `_is_open` is True, starting another loop on the pool raises. Once `_is_closed` is True, `next` raises.
        # After a `break` or an error, both flags are False.
        self._is_open, self._is_closed = True, False

    def __next__(self) -> S:
        if self._is_closed:
            raise ClosedError("this iterator has been closed, or another loop has started on the same pool")
        self._is_open = False  # It stays False if `next` raises.
        step = next(self._steps)
        self._is_open = True
        return step

    def __iter__(self) -> Iterator[S]:
        """Return a new generator over the steps.

        A `break` destroys the generator, which clears `_is_open`. This works even if a progress bar keeps `self` alive.
        """
        try:
            yield from iter(self.__next__, None)
        finally:
            self._is_open = False

    def close(self) -> None:
        """Abandon the remaining steps. After a ``break``, starting another loop does this automatically."""
        self._is_open, self._is_closed = False, True
        self._steps.close()

    def __del__(self) -> None:
        try:
            if inspect.getgeneratorstate(self._steps) == inspect.GEN_CREATED:
                _logger.warning(
                    "a pool computed nothing because its steps were never iterated; use `for step in pool...:`"
                )
        except (AttributeError, TypeError):
            pass  # At exit, the globals of modules may have been set to None.


class _SizedSteps(Steps[S]):
    length: int

    def __len__(self) -> int:
        return self.length


class Chief:
    """Owns the workers of a pool, and runs one loop at a time on them.

    Attributes:
        seed: the number from which each batch's random seeds are derived.
        step: the number of the next step.
        clock: times the phases of each step. The phase "moving" is the transfer of batches and rows.
        fallback: decides which steps the workers cannot compute.
    """

    def __init__(
        self,
        num_workers: Any,
        batches_per_step: Any,
        seed: Any,
        threads_per_worker: Any,
        draw_seed: Callable[[], int],
        fallback: Fallback,
    ) -> None:
        """Validate the arguments that all pools share. If `seed` is None, call `draw_seed`."""
        self._num_workers = check_count("num_workers", num_workers, 0, most=MAX_WORKERS)
        # A worker may import a module that opens a pool. That pool's workers would do the same, and so on forever.
        if self._num_workers and Worker.owns_process:
            raise InvalidArgumentError(
                "cannot create a pool inside another pool's worker. If the worker imports a module that trains at "
                'import time, move the training under `if __name__ == "__main__":` or into a function'
            )
        given = max(self._num_workers, 1) if batches_per_step is None else batches_per_step
        self.batches_per_step = check_count("batches_per_step", given, or_none=True)
        self.num_threads = check_count("threads_per_worker", threads_per_worker)
        self.seed = draw_seed() if seed is None else check_count("seed", seed, 0, or_none=True)
        self.step = 0
        self.fallback = fallback
        self._dispatcher: Dispatcher | None = None
        self._process, self._is_closed = os.getpid(), False
        self._has_warned_of_prefetch = False
        self.clock = StepClock(self._num_workers)
        self._steps: Callable[[], Steps[Any] | None] = lambda: None

    @property
    def has_workers(self) -> bool:
        """Whether `num_workers` is above 0. Otherwise all steps run in the chief."""
        return self._num_workers > 0

    def start(self, modules: Sequence[str], is_on_ray: bool, worker_options: Any) -> None:
        """Start the workers. Local worker processes are forked from a process that has imported `modules`."""
        if worker_options is not None and not (is_on_ray and isinstance(worker_options, Mapping)):
            raise InvalidArgumentError(
                f"worker_options: must be a dict of actor options, and requires a Ray target; got "
                f"{show(worker_options)}"
            )
        if not self.has_workers:
            return
        environment = worker_environment(self.num_threads)
        backend: AbstractBackend
        if is_on_ray:
            backend = ActorBackend(actor_options(self.num_threads, worker_options), environment)
        else:
            backend = ProcessBackend(modules, environment)
        self._end = weakref.finalize(self, _close_backend, backend, self._process)
        self._dispatcher = Dispatcher(backend, self._num_workers)

    def wait_for_tasks(self, from_step: int) -> None:
        """Wait until no worker can still submit a gradient for step `from_step` or later."""
        if self._dispatcher is not None:
            self._dispatcher.wait_for_tasks(from_step)

    def stats(self) -> PoolStats:
        """Return the statistics so far."""
        stats = self.clock.stats({} if self._dispatcher is None else self._dispatcher.stats())
        stats.num_steps_in_chief = self.fallback.num_steps
        stats.reason = self.fallback.reason
        return stats

    def check_open(self) -> None:
        """Raise `ClosedError` if the pool is closed or belongs to another process."""
        if self._is_closed:
            raise ClosedError("this pool has been closed")
        if os.getpid() != self._process:
            raise ClosedError("this pool belongs to the process that created it, and cannot be used in a forked child")

    def loop(
        self, make_work: Callable[[], AbstractWork[S, R]], batches: Any, weight: Any, prefetch: Any, timeout: Any
    ) -> Steps[S]:
        """Validate a loop's arguments, call `make_work`, and return an iterator over the loop's steps."""
        self.check_open()
        prefetch, timeout = check_flag("prefetch", prefetch), check_timeout(timeout)
        if weight is not None and not callable(weight):
            raise InvalidArgumentError(f"weight: expected a function of the batch, or None; got {show(weight)}")
        if not (isinstance(batches, Iterable) or hasattr(batches, "__getitem__")):
            raise InvalidArgumentError(f"batches: expected an iterable, got {type(batches).__name__}")
        if (last := self._steps()) is not None:
            if last._is_open:
                raise InvalidArgumentError(
                    "a pool runs one loop at a time, and the previous loop is still open; finish it or call its close()"
                )
            last.close()
        if prefetch:
            self._check_prefetch(batches)
        try:
            length = -(-len(batches) // self.batches_per_step)
        except (TypeError, NotImplementedError):
            length = None
        generator = self._run(make_work(), batches, weight, prefetch, timeout)
        steps: Steps[S]
        if length is None:
            steps = Steps(generator)
        else:
            steps = _SizedSteps(generator)
            steps.length = length
        self._steps = weakref.ref(steps)
        return steps

    def _check_prefetch(self, batches: object) -> None:
        """Warn once if prefetching would make a loader's saved state skip batches."""
        if not self._has_warned_of_prefetch and (source := find_stateful(batches)) is not None:
            self._has_warned_of_prefetch = True
            _logger.warning(
                "with prefetch=True, the %s is one step ahead of the training. If you save its state_dict() inside "
                "the loop, a resumed run skips that step's batches; disable prefetch, or save between loops",
                type(source).__name__,
            )

    def _run(
        self, work: AbstractWork[S, R], batches: Any, weight: Any, prefetch: bool, timeout: float | None
    ) -> Generator[S, None, None]:
        """Yield the result of each step. The user's loop body runs at the `yield`."""
        self.clock.begin()
        self.fallback.begin_loop()
        reader = BatchReader(work, batches, self.batches_per_step, weight, self.clock)
        reader.is_for_workers = self._tries_workers
        while step_batches := reader.read():
            self.check_open()
            record = self._step(work, step_batches, timeout, reader.prefetch if prefetch else None)
            reader.is_for_workers = self._tries_workers
            self.step += 1
            if record is not None:
                self.clock.enter("body")
                try:
                    yield record
                except GeneratorExit:
                    break
                work.after_body()
            self.clock.end(len(step_batches))
        else:
            work.after_last_step()

    @property
    def _tries_workers(self) -> bool:
        return self.has_workers and not self.fallback.has_given_up

    def _step(
        self,
        work: AbstractWork[S, R],
        step_batches: list[Batch],
        timeout: float | None,
        meanwhile: Callable[[], None] | None,
    ) -> S | None:
        """Compute one step. Call `meanwhile` while the workers compute. On failure, discard the gradients."""
        weights = work.weigh([batch.weight for batch in step_batches])

        def begin(*, is_here: bool) -> list[Task]:
            self.clock.enter("moving")
            local_step = work.begin(is_here=is_here)  # This may change `self.step`.
            self.clock.enter("computing")
            return [
                Task((self.seed, self.step, slot), local_step, weights[slot], batch.content)
                for slot, batch in enumerate(step_batches)
            ]

        tasks = begin(is_here=not self._tries_workers)
        try:
            if not self._tries_workers:
                results = self._run_here(work, tasks, step_batches)
            else:
                try:
                    results = self._run_on_workers(work, tasks, step_batches, timeout, meanwhile)
                except (WriteError, UnsentError) as error:
                    self.fallback.record_failure(error)
                    results = []
                # This is outside the `except` block, so that the user's errors do not get ours as their context.
                results = results or self._run_here(work, begin(is_here=True), step_batches)
            return work.finish(self.step, results, weights)
        except BaseException:
            work.abort()
            raise

    def _run_on_workers(
        self,
        work: AbstractWork[S, R],
        tasks: list[Task],
        step_batches: list[Batch],
        timeout: float | None,
        meanwhile: Callable[[], None] | None,
    ) -> list[R]:
        assert self._dispatcher is not None
        describe = functools.partial(self._describe, step_batches)
        results = self._dispatcher.run(Plan(work.job, work.parcels, tasks, describe), timeout, meanwhile)
        self.fallback.record_success()
        self.clock.enter("moving")
        return [work.unpack(result) for result in results]

    def _run_here(self, work: AbstractWork[S, R], tasks: list[Task], step_batches: list[Batch]) -> list[R]:
        batches = [batch.value() for batch in step_batches]
        results: list[R] = []
        with (
            restoring_globals(),
            contextlib.closing(work.run_here(tasks, batches, is_single=self._tries_workers)) as computed,
        ):
            try:
                for result in computed:
                    results.append(result)
            except Exception as error:
                if len(results) < len(tasks):
                    error.add_note(
                        f"raised in the pool's own process, for {self._describe(step_batches, len(results))}"
                    )
                raise
        self.clock.enter("moving")
        if self.has_workers:
            self.fallback.num_steps += 1
        return results

    def _describe(self, step_batches: list[Batch], slot: int) -> str:
        shown = " ".join(reprlib.repr(step_batches[slot].value()).split())
        return f"batch {step_batches[slot].number} (step {self.step}, slot {slot}): {shown}"

    def close(self) -> bool:
        """Stop any running workers, and return True. In a forked child, do nothing and return False."""
        if os.getpid() != self._process:
            return False
        with HeldSignals() as signals:
            signals.hold()
            self._is_closed = True
            if self._dispatcher is not None:
                self._end()
        return True


def _close_backend(backend: AbstractBackend, process: int) -> None:
    if os.getpid() == process:
        backend.close()


class AbstractPool(ChiefOnly, ABC):
    """The base class of the pools. Each subclass adds the method that runs a loop, such as `backward`."""

    _chief: Chief

    @property
    def step(self) -> int:
        """The number of the next step. Random seeds depend on this number, so set it when you resume training."""
        return self._chief.step

    @step.setter
    def step(self, step: int) -> None:
        self._chief.step = check_count("step", step, 0)

    def stats(self) -> PoolStats:
        """Return a breakdown of the step time, and each worker's statistics.

        The result prints as a table. This method also works after `close`.
        """
        return self._chief.stats()

    @abstractmethod
    def close(self) -> None:
        """Stop the workers, and release the pool's resources. Further calls are no-ops."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __reduce__(self) -> Any:
        raise TypeError("a pool cannot be pickled or copied; use it in the process that created it")
