"""The public `WorkerPool` for PyTorch."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from gradquorum.api.parameters import Parameters
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.support import require_processes
from gradquorum.pool.loop import AbstractPool, Chief, Steps
from gradquorum.torch.modules import check_model
from gradquorum.torch.pool.advice import Advisor
from gradquorum.torch.pool.chief import Backward, BackwardStep, parts_of
from gradquorum.torch.pool.local.placement import SharedPlacement
from gradquorum.torch.pool.placement import AbstractPlacement
from gradquorum.torch.pool.ray.placement import RayPlacement
from gradquorum.torch.weights.sparsified import SparsifiedWeight


class WorkerPool(AbstractPool):
    """Runs ``loss_of(model, batch).backward()`` on several workers. Model, optimizer and loop stay yours.

    Every batch counts exactly once, however late the workers are and however often they die: a batch that is slow goes
    to an idle worker too, and a dead worker is replaced. So the result has the same bits for any number of workers
    from 1 on. ``docs/pool.md`` has all its promises, and says when a pool pays.

    Args:
        model: with its parameters on the CPU. They are in shared memory until the pool is closed.
        num_workers: 0 or more. With 0 the workers' copy of the model runs in this process, for a debugger.
        batches_per_step: how many batches make a step; by default one for each worker. It changes the training.
        seed: 0 or more. A batch's seeds for PyTorch, NumPy and `random` are
            ``numpy.random.SeedSequence([seed, step, slot]).generate_state(3)``, where `slot` is its place in its step.
            The generators of this process are left alone.
        threads_per_worker: PyTorch's threads in each worker; on Ray also its ``num_cpus``.
        target: None for this machine; a `gradquorum.ray.Target` for a cluster, or ``"ray"`` for one with one shard.
        optimizer: on Ray, the one that steps the sparse tables, or a list of several. On one machine it is not needed.
        worker_options: options of the actors on Ray, such as ``resources``.

    Raises:
        InvalidArgumentError: an argument is invalid. The model is as it was.

    Threads:
        One thread at a time.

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
        **Changes of the model.** Assignments reach the workers in the next step. So do changes inside tensors, arrays,
        lists, dicts and dataclasses. Changes inside other objects arrive at the next call of `backward`. A tensor with
        an autograd graph becomes None, also in your model.

        **Large values** are read only now and then, and the pool names an attribute whose change it has missed. So
        assign a copy after you write to more than 256 KiB through `.data` or NumPy, or inside a container of more than
        64 items.

        **Your program.** Workers follow `torch.compile`, the default dtype, CPU autocast, and the settings for
        determinism and anomaly detection. Installed packages are not compared with yours, unless they are editable. A
        variable that does not pickle is compared only by its type.

        **Memory.** A tensor that shared a parameter's memory before the pool opened, as in an earlier `state_dict`, no
        longer follows the parameter. Without such a tensor, a table moves to shared memory without a second copy. A
        worker keeps up to 256 MB of freed memory; ``MALLOC_TRIM_THRESHOLD_`` changes that.

        **A DataLoader's workers** should only look rows up in a sparsified table. Any other use may give them a copy
        that no longer changes. If they outlive the pool, closing it needs room for a second copy of the parameters.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        num_workers: int,
        *,
        batches_per_step: int | None = None,
        seed: int = 0,
        threads_per_worker: int = 1,
        target: Any = None,
        optimizer: Any = None,
        worker_options: Mapping[str, Any] | None = None,
    ) -> None:
        check_model(model)
        if target is None:
            require_processes("WorkerPool", "train in one process")
        self._chief = Chief(num_workers, batches_per_step, seed, threads_per_worker)
        self._model, self._advisor = model, Advisor(model, seed)
        self._is_closed = False
        self._placement: AbstractPlacement = (
            SharedPlacement(model, self._chief.batches_per_step)
            if target is None
            else RayPlacement(parts_of(model).root, target, optimizer, seed)
        )
        modules = ["gradquorum.torch.pool.worker"]
        if target is None and any(type(one) is SparsifiedWeight for one in model.parameters()):
            modules.append("gradquorum.torch.optim")  # It imports PyTorch's compiler, which each worker would need.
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
        """Return the steps over some batches. At each, `.grad` is the gradient of the mean loss of that step's batches.

        `.grad` is replaced, so the loop needs no `zero_grad`. Whatever the loop's body does to the model counts from
        the next step. Each batch begins with this process's buffers and attributes, and what the step's first batch
        leaves of them is kept. The last step may have fewer batches than the others.

        On Ray a worker gets up to eight short batches at once, and they share their calls to the shards. A worker that
        hangs is replaced after at least ten seconds, and at least three times the slowest batch so far.

        Args:
            loss_of: a function of the model and a batch that returns the loss, or ``(loss, anything)``. Workers get a
                copy of what it captures, as of this call. It may run twice for a batch, and must not write parameters.
            batches: any iterable of things that pickle, such as a `DataLoader`, or file names for `loss_of` to load. If
                it has a `len`, so has the result.
            weight: returns the weight of a batch, such as its number of examples. It runs in this process.
            prefetch: draw the next step's batches while the workers compute. A ``break`` then drops them, and so does
                resuming from a loader's state that was saved in the loop.
            timeout: seconds for each step; None for no limit. If this process is stopped for more than two seconds, as
                by Ctrl-Z or a debugger, that time does not count.

        Raises:
            InvalidArgumentError: an argument is invalid or does not pickle, another loop is open, or `loss_of` has
                written to a parameter, trains a tensor outside the model, or returned no loss.
            DeadlineExceededError: a step has timed out.
            UnavailableError: a batch has killed three workers.
            Exception: what `loss_of` has raised, with the worker's traceback as its cause. After any of these the model
                and `step` are as before that step, and the pool can be used again.
        """
        if not callable(loss_of):
            raise InvalidArgumentError(f"loss_of: expected a function of the model and a batch, got {loss_of!r}")
        threads = None if self._chief.is_inline else self._chief.num_threads

        def make_work() -> Backward:
            return Backward(self._model, loss_of, self._placement, threads, self._advisor)

        return self._chief.loop(make_work, batches, weight, prefetch, timeout)

    def gathered(self, *, meta: bool = True) -> contextlib.AbstractContextManager[None]:
        """Return a ``with`` block in which model and optimizer are ordinary ones, with all their numbers.

        On Ray the tables come from the shards, and go back with any changes at its end. On one machine it does nothing.

        Args:
            meta: False leaves the tables that were made on ``meta`` on the shards. A `state_dict` then has none of
                their numbers; save those with `parameters`.
        """
        return self._placement.gathered(meta)

    @property
    def parameters(self) -> Parameters | None:
        """On Ray, the tables on the shards, with `save` and `load` for those too large to gather; else None."""
        return self._placement.parameters

    def close(self) -> None:
        """End the workers, and make the model an ordinary one again.

        If it is interrupted, call it again. Once it has finished, further calls do nothing.

        Raises:
            UnavailableError: on Ray a shard has died. Model and optimizer refuse to be saved until you load them.
        """
        if self._chief.close() and not self._is_closed:
            self._advisor.close()
            self._placement.close()
            self._is_closed = True
