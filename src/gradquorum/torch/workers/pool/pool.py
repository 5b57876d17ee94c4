"""The public `WorkerPool` for PyTorch."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import torch

from gradquorum.api.parameters import Parameters
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arguments import check_flag
from gradquorum.core.system.support import require_processes
from gradquorum.pool.fallback import Fallback
from gradquorum.pool.loop import AbstractPool, Chief, Steps
from gradquorum.targets.ray.options import Target
from gradquorum.torch.survey import check_model
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight
from gradquorum.torch.workers.pool.advice import Advisor
from gradquorum.torch.workers.pool.chief import Backward, BackwardStep, parts_of
from gradquorum.torch.workers.pool.local.placement import SharedPlacement
from gradquorum.torch.workers.pool.placement import AbstractPlacement
from gradquorum.torch.workers.pool.ray.placement import RayPlacement


class WorkerPool(AbstractPool):
    """Runs ``loss_of(model, batch).backward()`` on several workers. Model, optimizer and loop stay in your process.

    Every batch counts exactly once, even if workers are slow or die: a slow batch is also sent to an idle worker, and a
    dead worker is replaced. With a fixed `batches_per_step`, the result is bitwise identical for any number of workers
    (1 or more). ``docs/pool.md`` lists all guarantees, and says when a pool is faster than one process.

    Args:
        model: a model whose parameters are on the CPU. They stay in shared memory until the pool is closed.
        num_workers: 0 or more. With 0, this process computes the batches one after another, which helps debugging.
        batches_per_step: the number of batches in a step; by default one per worker. It affects the training result.
        seed: 0 or more. By default the pool draws it from PyTorch's global generator when it opens, as a `DataLoader`
            draws its seed, so `torch.manual_seed` before the pool repeats a run. The pool draws nothing else from the
            generators of this process. For each batch, the seeds of PyTorch, NumPy and `random` are
            ``numpy.random.SeedSequence([seed, step, slot]).generate_state(3)``, where `slot` is the batch's index
            within its step. A resumed run equals an unbroken one if you restore `step`, and the pool has the same
            seed: pass `seed`, or open the pool after the same `torch.manual_seed` and the same draws as before.
        threads_per_worker: the number of PyTorch threads in each worker; on Ray also the worker's ``num_cpus``.
        target: None for this machine, a `gradquorum.ray.Target` for a cluster, or ``"ray"`` for a cluster with one
            shard. A shard is an actor that stores a part of each embedding table.
        optimizer: on Ray, the optimizer that updates the tables on the shards, or a list of optimizers. Not needed on
            one machine.
        worker_options: options for the Ray actors, such as ``resources``.
        scratch_writes: whether `loss_of` stays on the workers if it writes to anything but a parameter. The writes then
            never reach this process. Pass True only for speed, and only if no later batch and no other code reads the
            written values, as with a library that stores its activations.

    Raises:
        InvalidArgumentError: an argument is invalid. The model is left unchanged.

    Threads:
        Use a pool from one thread at a time.

    Example:
        >>> import torch, gradquorum as gq
        >>> model = torch.nn.Embedding.from_pretrained(torch.ones(3, 1), freeze=False, sparse=True)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
        >>> batches = [torch.tensor([0]), torch.tensor([0, 2])]
        >>> with gq.torch.WorkerPool(model, 2, batches_per_step=2) as pool:
        ...     for step in pool.backward(lambda model, ids: model(ids).sum(), batches):
        ...         optimizer.step()
        >>> step.loss, model.weight.detach().ravel()
        (1.5, tensor([0.0000, 1.0000, 0.5000]))

    Note:
        **Your program.** Workers inherit `torch.compile`, the default dtype, CPU autocast, and the settings for
        determinism and anomaly detection. They also get the global variables of your own modules and of editable
        installs, but not those of other installed packages, nor later changes to `os.environ`.

        **Changes in the loop's body.** Before each step, the pool reads all that `loss_of` can reach, and sends what
        has changed. That includes every attribute of a trainer whose method is `loss_of`.

        **Changes by** `loss_of`. After each batch, a worker reads the same objects. It does not look into the global
        variables of installed packages, a `functools.cache`, a logger or a weak dict, so what changes there stays in
        that worker. If `loss_of` uses a value that cannot be sent, such as an open file or a tensor with an autograd
        graph, the step runs in this process, as after a write. A running statistic is a buffer named ``running_*`` or
        ``num_batches_tracked``, in a module that has a `momentum`.

        **Memory.** On one machine, opening the pool moves the parameters to shared memory. Their views move too, such
        as the entries of an earlier `state_dict`, but a NumPy array from before the pool no longer sees updates. Moving
        a table needs memory for a second copy only if the table has a view outside the model. A worker caches up to
        256 MB of freed memory; set ``MALLOC_TRIM_THRESHOLD_`` to change this limit.

        **Forked children.** A fork does not copy shared memory, so a child would see the parameters change as you
        train. The pool therefore gives the child a snapshot, unless that would take over half of the free memory.
        A child without a snapshot gets `ClosedError` when it uses a parameter. A child can read a keyed table
        only until the parent changes the table, and then gets the same error. No forked child can read tables on Ray.

        **DataLoader workers** get a snapshot only if the parameters take at most 16 MiB. They get no `ClosedError` for
        larger parameters or keyed tables on this machine, but see the values change as you train. For
        reproducible results, give the loader a `clone()` of the parameter, or a keyed table's `export_rows()`.

        If `sparsify` has converted a table, DataLoader workers should use it only for row lookups. Any other use may
        give them a private copy that no longer receives updates. If DataLoader workers outlive the pool, closing the
        pool needs enough memory for a second copy of the parameters.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        num_workers: int,
        *,
        batches_per_step: int | None = None,
        seed: int | None = None,
        threads_per_worker: int = 1,
        target: str | Target | None = None,
        optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer] | None = None,
        worker_options: Mapping[str, Any] | None = None,
        scratch_writes: bool = False,
    ) -> None:
        check_model(model)
        self._scratch_writes = check_flag("scratch_writes", scratch_writes)
        if target is None:
            require_processes("WorkerPool", "train in one process")
        fallback = Fallback("loss_of", "loss")
        self._chief = Chief(num_workers, batches_per_step, seed, threads_per_worker, _draw_seed, fallback)
        self._model, self._advisor = model, Advisor(model)
        self._is_closed = False
        self._placement: AbstractPlacement = (
            SharedPlacement(model, self._chief.batches_per_step)
            if target is None
            else RayPlacement(parts_of(model).root, target, optimizer, self._chief.seed)
        )
        modules = ["gradquorum.torch.workers.pool.worker"]
        if target is None and any(type(one) is SparsifiedWeight for one in model.parameters()):
            # Preload `optim` once. It imports PyTorch's compiler, which each worker would otherwise import separately.
            modules.append("gradquorum.torch.optim")
        with contextlib.ExitStack() as undo:
            undo.callback(self._placement.close)
            self._chief.start(modules, target is not None, worker_options)
            undo.callback(self._chief.close)
            self._placement.prepare(parts_of(model).parameters)
            undo.pop_all()

    def backward(
        self,
        loss_of: Callable[[Any, Any], Any],
        batches: Iterable[Any],
        *,
        weight: Callable[[Any], Any] | None = None,
        prefetch: bool = False,
        timeout: float | None = None,
    ) -> Steps[BackwardStep]:
        """Iterate over training steps. In each step, `.grad` holds the gradient of the mean loss of the step's batches.

        The pool replaces `.grad`, so the loop needs no `zero_grad`. Changes that the loop's body makes to the model
        take effect in the next step. The last step may have fewer batches than the others.

        If `loss_of` writes to anything but the model's running statistics, the pool computes that step in this process
        instead, one batch after another. After a second such step, it does so for the rest of the loop.

        On Ray, if batches are quick to compute, a worker receives up to eight at once, so that it needs fewer calls to
        the shards.

        If a step has fewer batches than the pool has workers, the slowest workers rest. A resting worker gets a batch
        again after 16 steps, so it rejoins once it has recovered.

        Before replacing a worker that hangs, the pool waits at least ten seconds, and at least three times as long as
        the slowest batch so far.

        Args:
            loss_of: a function of the model and a batch that returns the loss, or ``(loss, anything)``. It may run
                twice for one batch. It gets a copy of the batch.
            batches: any iterable of picklable objects, such as a `DataLoader`, or file names that `loss_of` loads. If
                it has a `len`, the returned iterator has one too.
            weight: a function that returns a batch's weight, such as its number of examples. It runs in this process.
            prefetch: whether to load the next step's batches while the workers compute. Prefetched batches are lost if
                you ``break``, or if you resume from a loader state that was saved inside the loop.
            timeout: the time limit for each step on the workers, in seconds; None for no limit. If this process is
                suspended for more than two seconds, for example by Ctrl-Z or a debugger, that time does not count.

        Raises:
            InvalidArgumentError: an argument is invalid or cannot be pickled, another loop is open, or `loss_of`
                hashed a string, trained a tensor outside the model, or returned no loss. Also if the loop's body clears
                all gradients, or leaves steps out, before each update.
            DeadlineExceededError: a step timed out.
            UnavailableError: three workers died while computing the same batch.
            Exception: any exception from `loss_of`, with the worker's traceback as its cause. After any of these
                errors, `pool.step` is unchanged, and the pool remains usable. A step that fails on the workers leaves
                the model unchanged. One that fails in this process keeps the writes that it has made.
        """
        if not callable(loss_of):
            raise InvalidArgumentError(f"loss_of: expected a function of the model and a batch, got {loss_of!r}")
        threads = self._chief.num_threads if self._chief.has_workers else None

        def make_work() -> Backward:
            return Backward(self._model, loss_of, self._placement, threads, self._scratch_writes, self._advisor)

        return self._chief.loop(make_work, batches, weight, prefetch, timeout)

    def gathered(self, *, meta: bool = True) -> contextlib.AbstractContextManager[None]:
        """Return a context manager inside which the model and the optimizer hold all their values in this process.

        On Ray, it copies the tables from the shards on entry, and writes them back, with any changes, on exit. On one
        machine it is a no-op.

        Args:
            meta: if False, tables that were created on the ``meta`` device stay on the shards. A `state_dict` then
                lacks their values; save them with `pool.parameters.save`.
        """
        return self._placement.gathered(meta)

    @property
    def parameters(self) -> Parameters | None:
        """A handle to the tables on Ray, or None. Use its `save` and `load` for tables too large for `gathered`."""
        return self._placement.parameters

    def close(self) -> None:
        """Stop the workers, and restore the model to an ordinary PyTorch model.

        If the call is interrupted, call it again. Once it has completed, further calls are no-ops.

        Raises:
            ResourceExhaustedError: a table from ``meta`` has trained rows that are in no checkpoint, and do not fit in
                this process. The shards keep them, so save a checkpoint and call this method again.
            UnavailableError: a shard on Ray has died. Its tables are lost, so saving the model or the optimizer raises
                until you load a checkpoint.
        """
        if self._chief.close() and not self._is_closed:
            self._advisor.close()
            self._placement.close()
            self._is_closed = True


def _draw_seed() -> int:
    return int(torch.randint(2**63 - 1, (), device="cpu"))
