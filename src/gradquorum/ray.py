"""Rounds on a Ray cluster: ``target="ray"``, or `Target` for more control. Needs the extra ``ray``."""

from __future__ import annotations

import weakref
from collections.abc import Mapping
from concurrent.futures import Future
from typing import TYPE_CHECKING, Any, NamedTuple, Self, TypeVar

from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.internal import check_take, target_of, with_target
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arguments import check_timeout, check_worker
from gradquorum.core.inputs.arrays import as_integer
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.targets.ray.local_cluster import local_cluster
from gradquorum.targets.ray.options import Target

if TYPE_CHECKING:
    from gradquorum.targets.ray.client.target import RayTarget

__all__ = ["Pipeline", "ShardedGradient", "Target", "local_cluster", "take_shards", "watch"]

W = TypeVar("W", bound=Worker)
"""The names of some workers: all numbers, all strings, or both. The keys of a `Mapping` are of one exact type."""


class Pipeline:
    """Applies gradients without waiting for the receipts: calls overlap, and waiting gradients are sent together.

    Gradients may be judged in another order than they were submitted; with a worker and sequences each still counts
    once. A ``with`` block waits for all receipts at its end.

    Args:
        accumulator: an accumulator or group on Ray.
        max_in_flight: most gradients without a receipt, 1 to 64 (the width of the window of sequences); another one
            waits.

    Raises:
        InvalidArgumentError: an argument is invalid.

    Threads:
        Any number may submit. The pipeline sends from a thread of its own.
    """

    def __init__(self, accumulator: AbstractAccumulator[Any], max_in_flight: int = 16) -> None:
        number = as_integer("max_in_flight", max_in_flight)
        if not 1 <= number <= 64:
            raise InvalidArgumentError(f"max_in_flight: expected 1 to 64, got {number}")
        target = _on_ray(accumulator)
        self._handle = target  # it closes when nobody refers to it
        self._target = target.new_pipeline(number)
        self._accumulator = with_target(accumulator, self._target)
        weakref.finalize(self, self._target.end).atexit = False

    def submit_apply(self, *gradient: Any, **options: Any) -> Future[ApplyReceipt]:
        """Offer a gradient and return a `concurrent.futures.Future` for its receipt.

        Arguments are those of the accumulator's `apply_grad` or the group's `apply`. Errors that these raise at once
        are raised here, all others by the future. The arrays may be written to as soon as this returns, or with
        ``copy=False`` when the future is done.

        Raises:
            InvalidArgumentError: the gradient is invalid. Nothing has changed.
            ResourceExhaustedError: there is no memory for a copy of it. Nothing has changed.
            ClosedError: the pipeline or its accumulator is closed.
        """
        self._handle.check_open()
        accumulator = self._accumulator
        apply = accumulator.apply if hasattr(accumulator, "apply") else accumulator.apply_grad
        receipt: Future[ApplyReceipt] = apply(*gradient, **options)
        return receipt

    def close(self) -> None:
        """Wait for the receipts of all submitted gradients. Closing twice does nothing."""
        self._target.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class ShardedGradient(NamedTuple):
    """A round that was taken, with its parts left on their nodes."""

    parts: list[Any]
    """For each shard an `ObjectRef` of a list with one entry per member: `(indices [r], values [r, *row], counts [r])`
    with ascending ids; for a dense member its array on one shard and None on all others. Read-only."""
    num_gradients: int
    """The number of gradients in the round."""
    step: int
    """The round's step before the take advanced it."""
    workers: tuple[Worker, ...]
    """The named workers that contributed."""


def take_shards(
    accumulator: AbstractAccumulator[Any], num_required: int, *, timeout: float | None = None
) -> ShardedGradient:
    """Take a round as `take_grad` does, but leave each part on the node of its shard, for a sharded optimizer.

    When this returns, the round is delivered. From then on a part is lost with its node, like any Ray object.

    Args:
        accumulator: an accumulator or group on Ray.
        num_required: as for `take_grad`, like the timeout and the errors.
        timeout: seconds, 0 or more; None for no limit.
    """
    target = _on_ray(accumulator)
    number = check_take(accumulator, num_required, exact=False)
    parts, detached = target.take_shards(number, check_timeout(timeout))
    return ShardedGradient(parts, detached.num_gradients, detached.step, detached.workers)


def watch(accumulator: AbstractAccumulator[Any], calls: Mapping[W, Any]) -> None:
    """Count workers as live for as long as Ray calls are pending.

    When its call ends, a worker leaves. If the call failed, the `UnavailableError` of a take that can no longer be
    satisfied says so: "left: 3 raised ValueError: ...". For a task, give its own reference; for an actor, that of any
    pending call.

    Args:
        accumulator: an accumulator or group on Ray, made with `expected_workers` and `max_per_worker`.
        calls: an `ObjectRef` for each worker.

    Raises:
        InvalidArgumentError: one of them is not an `ObjectRef`. No worker has joined.
        ClosedError: this handle is closed.
    """
    target = _on_ray(accumulator)
    from ray import ObjectRef

    checked = [(check_worker(worker), call) for worker, call in calls.items()]
    for worker, call in checked:
        if not isinstance(call, ObjectRef):
            raise InvalidArgumentError(f"calls[{worker!r}]: expected a ray.ObjectRef, got {call!r}")
    for worker, call in checked:
        target.watch(worker, call)


def _on_ray(accumulator: AbstractAccumulator[Any]) -> RayTarget:
    """Return the target of an accumulator on Ray."""
    from gradquorum.targets.ray.client.target import RayTarget
    from gradquorum.targets.ray.client.unpickling import PendingTarget

    target = target_of(accumulator)
    if not isinstance(target, (RayTarget, PendingTarget)):
        raise InvalidArgumentError(f"accumulator: expected one on Ray, got {accumulator!r}")
    return target
