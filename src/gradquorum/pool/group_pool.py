"""`WorkerPool` for any framework.

Workers submit their gradients to an `AccumulatorGroup`. The user's training loop reads the mean gradients from the
group.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Generator, Hashable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core.errors import GradQuorumError, InvalidArgumentError
from gradquorum.core.inputs.arguments import check_flag
from gradquorum.core.inputs.slices import check_group
from gradquorum.core.values.receipts import ApplyStatus
from gradquorum.pool.fallback import Fallback
from gradquorum.pool.generators import Generator as RandomGenerator
from gradquorum.pool.generators import seeding
from gradquorum.pool.loop import AbstractPool, Chief, Steps
from gradquorum.pool.mirror.anatomy import Anatomy
from gradquorum.pool.mirror.chief import ChiefMirror
from gradquorum.pool.mirror.graph import ObjectGraph
from gradquorum.pool.mirror.reach import Reach
from gradquorum.pool.mirror.worker import Layout, Place, WorkerMirror
from gradquorum.pool.mirror.writes import WriteWatch
from gradquorum.pool.pickling import PLAIN, Call, Packer, copy_by_pickle, reduce_global_generator, unpack
from gradquorum.pool.work import AbstractWork
from gradquorum.pool.worker import AbstractJob, Answer, Parcel, Task, seeded
from gradquorum.targets.server.protocol.keys import known_key, remember_key

_OUTPUT = "the output of gradient_of"

_logger = logging.getLogger("gradquorum")


class PoolStep(NamedTuple):
    """The result of one step of a `WorkerPool`.

    Attributes:
        number: the step's number, which was the value of `WorkerPool.step` when the step began.
        outputs: for each batch, in order, the extra value that `gradient_of` returned with the gradient, or None.
        num_batches: the number of accumulated gradients: one per batch, minus any that the group skipped as non-finite.
    """

    number: int
    outputs: list[Any]
    num_batches: int


class WorkerPool(AbstractPool):
    """Computes the gradients of your batches on several workers, while the loop and the update stay in your process.

    Every batch counts exactly once, even if workers are slow or die: a slow batch is also sent to an idle worker, and a
    dead worker is replaced. The result is bitwise identical for any number of workers. For PyTorch models, use
    `gradquorum.torch.WorkerPool`.

    Args:
        group: receives the gradients. It must be created with ``order="worker"`` and ``max_per_worker=1``, so that the
            batches are summed in a fixed order and each counts once. The workers are processes if a
            `gradquorum.Server` hosts the group, and actors if Ray hosts it.
        num_workers: 0 or more. With 0, everything runs in this process, which helps debugging. The group then needs
            no server.
        batches_per_step: the number of batches in a step; by default one per worker. It affects the training result.
        seed: 0 or more. For each batch, the global random generators are seeded from this value, the step number and
            the batch's index within the step. By default the pool draws it from NumPy's global generator when it opens,
            so `numpy.random.seed` before the pool repeats a run. A resumed run equals an unbroken one if the pool has
            the same seed: pass `seed`, or open the pool after the same `numpy.random.seed` and the same draws.
        threads_per_worker: the number of OpenMP and BLAS threads in each worker. On Ray, it also sets ``num_cpus``.
        worker_options: options for the Ray actors, such as ``resources``.
        scratch_writes: whether `gradient_of` stays on the workers if it writes. The writes then never reach this
            process. Pass True only for speed, and only if no later batch and no other code reads the written values.

    Raises:
        InvalidArgumentError: an argument is invalid.

    Threads:
        Use a pool from one thread at a time.

    Example:
        >>> import gradquorum as gq
        >>> members = {"emb": gq.SparseSpec("float32", (5, 1), "MEAN_BY_COUNT")}
        >>> with gq.Server() as server:
        ...     group = server.group(members, order="worker", max_per_worker=1)
        ...     params = gq.Parameters(group, gq.optim.SGD(1.0))
        ...     def gradient_of(ids):
        ...         return {"emb": (ids, params.lookup({"emb": ids})["emb"] - 1)}
        ...     with gq.WorkerPool(group, 2, batches_per_step=2) as pool:
        ...         for step in pool.apply(gradient_of, [[0], [0, 1], [4]]):
        ...             _ = params.update(step.num_batches)
        >>> params.export("emb").ravel()
        array([1. , 0.5, 0. , 0. , 1. ], dtype=float32)
    """

    def __init__(
        self,
        group: AccumulatorGroup,
        num_workers: int,
        *,
        batches_per_step: int | None = None,
        seed: int | None = None,
        threads_per_worker: int = 1,
        worker_options: Mapping[str, Any] | None = None,
        scratch_writes: bool = False,
    ) -> None:
        self._scratch_writes = check_flag("scratch_writes", scratch_writes)
        fallback = Fallback("gradient_of", "gradient")
        self._chief = Chief(num_workers, batches_per_step, seed, threads_per_worker, _draw_seed, fallback)
        _check_group(group, self._chief.has_workers)
        self._round = _Round(group, self._chief)
        self._chief.start((), group._client.keeps_tables, worker_options)

    def apply(
        self,
        gradient_of: Callable[[Any], Any],
        batches: Iterable[Any],
        *,
        weight: Callable[[Any], Any] | None = None,
        prefetch: bool = False,
        timeout: float | None = None,
    ) -> Steps[PoolStep]:
        """Iterate over training steps. In each step, the group holds the gradients of that step's batches.

        The loop's body must consume the gradients, with ``params.update(step.num_batches)`` or with the group's `take`
        or `discard`. Here ``params`` is a `Parameters`, which stores and updates the tables like a parameter server.
        After `Parameters.load`, the step numbers continue from the checkpoint's step.

        If `gradient_of` writes to one of your objects, such as a list of losses, the pool computes that step in this
        process instead, one batch after another. After a second such step, it does so for the rest of the loop.

        If a step fails or times out, its gradients are dropped and `group.global_step` advances by one. The pool can
        then be used again.

        Args:
            gradient_of: a function that returns a batch's gradient in the form that `AccumulatorGroup.apply` accepts,
                or ``(gradient, anything)``. The workers get a copy of the function and of all that it refers to, and
                each step sends them what the loop's body has changed. A changed array is sent whole, so keep large
                tables in `Parameters` or a `gradquorum.shared_table`. The function may run twice for one batch.
            batches: any iterable of picklable objects. If it has a `len`, the returned iterator has one too.
            weight: a function that returns a batch's weight, for accumulators that use ``"MEAN_BY_WEIGHT"``.
                It runs in this process.
            prefetch: whether to load the next step's batches while the workers compute. Prefetched batches are lost if
                you ``break``.
            timeout: the time limit for each step on the workers, in seconds; None for no limit.

        Raises:
            InvalidArgumentError: an argument is invalid or cannot be pickled, another loop is open, `gradient_of`
                hashed a string, or the loop's body did not consume the gradients.
            DeadlineExceededError: a step timed out.
            UnavailableError: three workers died while computing the same batch.
            Exception: any exception from `gradient_of`, with the worker's traceback as its cause.
        """
        if not callable(gradient_of):
            raise InvalidArgumentError(f"gradient_of: expected a function of the batch, got {gradient_of!r}")
        work = functools.partial(_Work, self._round, gradient_of, self._chief.has_workers, self._scratch_writes)
        return self._chief.loop(work, batches, weight, prefetch, timeout)

    def close(self) -> None:
        """Stop the workers. The group stays open. Further calls are no-ops."""
        self._chief.close()


def _draw_seed() -> int:
    return int(np.random.randint(2**63 - 1, dtype=np.int64))


def _check_group(group: Any, has_workers: bool) -> None:
    if not isinstance(group, AccumulatorGroup):
        raise InvalidArgumentError(f"group: expected an AccumulatorGroup, got {type(group).__name__}")
    options = group._spec.options
    got = {name: getattr(options, name) for name in ("order", "max_per_worker", "staleness", "expected_workers")}
    if list(got.values()) != ["worker", 1, "strict", None]:
        raise InvalidArgumentError(
            "group: must be created with order='worker' and max_per_worker=1, and without staleness or "
            f"expected_workers, so that each batch is counted once and in a fixed order; got {got}"
        )
    if group._client.address is None and has_workers:
        raise InvalidArgumentError(
            "group: expected a group that other processes can reach, got a local one; pass a gradquorum.Server as "
            "target= when you create the group"
        )


class _Round:
    """Keeps each step's gradients separate from those of other steps, whatever the loop's body does to the group.

    The group counts steps in `global_step`. When the pool begins a step, it reads that counter and tags the step's
    gradients with the value. This tag is called `local_step`.
    """

    def __init__(self, group: AccumulatorGroup, chief: Chief) -> None:
        self.group, self._chief = group, chief
        group._has_pool = True
        self._last = group.global_step - 1
        """The `local_step` of the most recent step."""
        self._highest = self._last
        """The highest `local_step` that a gradient still in flight may have."""
        chief.step = max(self._last + 1, 0)

    def begin(self) -> int:
        """Return the `local_step` for a new step. If that number was used before, discard the old gradients first."""
        step = self.group.global_step
        # A jump means that the user has set the group's step, for example by loading a checkpoint.
        if step not in (self._last, self._last + 1):
            self._chief.step = max(step, 0)
        if step <= self._highest:
            self._chief.wait_for_tasks(step)
            self.group.discard()
        self._last = self._highest = step
        return step

    def abort(self) -> None:
        with contextlib.suppress(GradQuorumError):  # Do not hide the error that aborted the step.
            step = self.group.global_step
            self.group.set_global_step(step + 1)  # Otherwise a late gradient could still be accepted after the discard.
            self.group.discard()
            self._last = step

    def check_consumed(self) -> None:
        if not self.group.closed and self.group.global_step == self._last and self.group.num_accumulated():
            raise InvalidArgumentError(
                "the loop's body did not consume the step's gradients; call params.update(step.num_batches), "
                "group.take(step.num_batches) or group.discard() in each iteration"
            )


class _Result(NamedTuple):
    """The result of one batch."""

    is_counted: bool
    output: object


class _Work(AbstractWork[PoolStep, _Result]):
    """The chief's side of one `WorkerPool.apply` loop."""

    def __init__(
        self, round_: _Round, gradient_of: Callable[[Any], Any], has_workers: bool, scratch_writes: bool
    ) -> None:
        self._round = round_
        self._gradient_of = gradient_of
        self._scratch_writes = scratch_writes
        self._anatomy = Anatomy(PLAIN)
        self._generators: list[tuple[RandomGenerator, int]] | None = None
        """The user's random generators, if a step has run in the chief since the workers got their job."""
        if has_workers:
            self._pack_job(())

    def _pack_job(self, late_code: Iterable[object]) -> None:
        self._mirror = ChiefMirror(self._gradient_of, "gradient_of", self._anatomy, late_code=late_code)
        layout = self._mirror.graph.layout()
        packer = Packer(is_job=True)
        address = self._round.group._client.address
        if isinstance(address, str) and (key := known_key(address)):
            # Workers need the server's authentication key, which a pickled group omits.
            packer.add(Call(remember_key, (address, key)), "key")
        packer.add(layout, "gradient_of", reduce_global_generator, may_omit=True)
        self.job = Parcel(packer.add(Call(_Job, (self._round.group, layout, self._scratch_writes)), "group").finish())
        self._generators = None

    def pack(self, batch: Any, what: str) -> bytes:
        return Packer().add(batch, what).finish()

    def unpack(self, result: bytes) -> _Result:
        return _Result(*unpack(result)[0])

    def begin(self, *, is_here: bool) -> int:
        if not is_here:
            with self._anatomy.reading_once():
                needs_job = self._generators is not None
                if not needs_job:
                    self._mirror.update()
                if needs_job or self._mirror.is_outdated:
                    self._pack_job(self._mirror.late_code)
        return self._round.begin()

    def run_here(self, tasks: Sequence[Task], batches: Sequence[object], *, is_single: bool) -> Generator[_Result]:
        if self._generators is None:
            self._generators = Reach(self._anatomy, [self._gradient_of]).generators()
        for task, batch in zip(tasks, batches, strict=True):
            with seeding(task.seed, self._generators):
                returned = self._gradient_of(batch)
            yield copy_by_pickle(_submit(self._round.group, returned, task), _OUTPUT)

    def parcels(self, wanted: set[Hashable]) -> Mapping[Hashable, Parcel]:
        return self._mirror.parcels

    def finish(self, number: int, results: list[_Result], weights: list[float]) -> PoolStep | None:
        num_counted = sum(result.is_counted for result in results)
        if not num_counted:
            _logger.warning("the pool skipped step %d: none of its gradients is finite", number)
            return None
        return PoolStep(number, [result.output for result in results], num_counted)

    def abort(self) -> None:
        self._round.abort()

    def after_body(self) -> None:
        self._round.check_consumed()


class _Job(AbstractJob):
    """The worker's side of one `WorkerPool.apply` loop: calls `gradient_of`, and submits the gradient."""

    def __init__(self, group: AccumulatorGroup, layout: Layout, scratch_writes: bool) -> None:
        self._group = group
        self._scratch_writes = scratch_writes
        self._mirror = WorkerMirror(layout, Anatomy(PLAIN))
        self._watch: WriteWatch | None = None
        self._received: list[int] = []
        """The `id` of each object that the chief has changed since the last batch."""

    def receive(self, key: Place, content: bytes) -> None:
        self._received += self._mirror.receive(key, content)

    def run(self, task: Task) -> Answer:
        function = self._mirror.function
        if self._watch is None:
            self._watch = WriteWatch(ObjectGraph(function, "gradient_of", Anatomy(PLAIN)), self._mirror.layout)
        elif self._received and not self._scratch_writes:
            self._watch.accept(self._received)
        self._received = []
        [batch] = unpack(task.batch)
        with seeded(task, self._mirror.generators()):
            returned = function(batch)
        if not self._scratch_writes:
            self._watch.check()
        return Answer(Packer().add(_submit(self._group, returned, task), _OUTPUT).finish())


def _submit(group: AccumulatorGroup, returned: object, task: Task) -> _Result:
    """Submit the gradient that `gradient_of` has returned."""
    gradient, output = returned if isinstance(returned, tuple) and len(returned) == 2 else (returned, None)
    if not isinstance(gradient, Mapping):
        raise InvalidArgumentError(
            f"gradient_of: must return a mapping or a pair (mapping, output); got {type(gradient).__name__}"
        )
    # The batch's slot is the worker's name, so the group rejects a second gradient for the same batch. The public
    # `apply` would warn about a stale gradient for step 0, as if we had forgotten to pass the step.
    checked = check_group(group._spec.members, gradient)
    receipt = group._apply(checked, task.local_step, task.slot, None, task.weight, True, None, is_direct=False)
    return _Result(receipt.status is not ApplyStatus.SKIPPED, output)
