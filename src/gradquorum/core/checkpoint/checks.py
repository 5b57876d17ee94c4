"""Consistency checks of an accumulator's state, as read from a checkpoint.

The saved gradients and workers must agree with each other, and with the accumulator's spec.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TypeVar

from gradquorum.core.checkpoint.header import ContributionHeader
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arrays import MAX_INT64
from gradquorum.core.inputs.specs import AccumulatorSpec
from gradquorum.core.rounds.batch_set import BatchSet
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.records import Contribution
from gradquorum.core.rounds.tally import batches_of

_MAX_LAG = 2**64 - 1
"""The largest difference between two int64 steps."""

V = TypeVar("V")


def check_contribution(where: str, header: ContributionHeader, spec: AccumulatorSpec) -> None:
    """Check that the gradient or merged prefix in `header` is valid for an accumulator with this spec."""
    options, policy = spec.options, spec.policy
    if header.num_gradients != 1:
        if not options.compacts:
            raise InvalidArgumentError(
                f"state: {where}: expected one gradient, got a sum of {header.num_gradients}, but this accumulator "
                "does not sum gradients before take_grad"
            )
        if header.worker is not None:
            raise InvalidArgumentError(
                f"state: {where}: expected no worker for a sum of gradients, got {header.worker!r}"
            )
    elif header.worker is None and options.order == "worker":
        raise InvalidArgumentError(f"state: {where}: the gradient has no worker, but order='worker' requires one")
    if header.sequence is not None and header.worker is None:
        raise InvalidArgumentError(f"state: {where}: expected a worker for sequence {header.sequence}")
    # `lag` is how many steps late the gradient was. It is 0 unless `policy` keeps late gradients and weights them.
    if header.lag and not (policy.weighs and header.lag <= min(policy.max_lag, _MAX_LAG)):
        raise InvalidArgumentError(f"state: {where}: {policy!r} cannot weight a gradient with lag {header.lag}")


def check_accepted(accepted: Mapping[Worker, int], log: Sequence[Contribution], spec: AccumulatorSpec) -> None:
    """Check `accepted`, the number of gradients from each worker, against a log.

    A merged prefix does not record its workers. If the log has one, the log gives only a lower bound for each worker.
    """
    options, number = spec.options, num_gradients_of(log)
    named = dict(_by_worker(log))
    if _is_unmerged(log) and accepted != named:
        raise InvalidArgumentError(f"state: expected the per-worker gradient counts {named}, got {accepted}")
    total = sum(accepted.values())
    if total > number or any(accepted.get(worker, 0) < count for worker, count in named.items()):
        raise InvalidArgumentError(
            f"state: expected {number} gradients, including the per-worker counts {named}, got the counts {accepted}"
        )
    if options.max_per_worker is None:
        return
    if total != number or any(not 0 < count <= options.max_per_worker for count in accepted.values()):
        raise InvalidArgumentError(
            f"state: expected {number} gradients, 1 to max_per_worker={options.max_per_worker} from each worker, "
            f"got {accepted}"
        )


def check_batches(counted: BatchSet, entries: Sequence[Contribution]) -> None:
    """Check that the gradients of a job that uses the queue are for distinct batches, which have counted."""
    held = batches_of(entries)
    expected = num_gradients_of(entries) if counted else 0
    if not len(set(held)) == len(held) == expected or not all(batch in counted for batch in held):
        raise InvalidArgumentError(
            f"state: expected gradients for {expected} distinct batches of {counted}, got the batches {held}"
        )


def _by_worker(log: Sequence[Contribution]) -> Counter[Worker]:
    return Counter(contribution.worker for contribution in log if contribution.worker is not None)


def by_name(what: str, pairs: Sequence[tuple[Worker, V]]) -> dict[Worker, V]:
    """Return the pairs as a dict by worker. Raise if a worker appears twice."""
    result = dict(pairs)
    if len(result) != len(pairs):
        raise InvalidArgumentError(f"state: {what}: expected each worker once, got {[worker for worker, _ in pairs]}")
    return result


def check_deferred(deferred: Sequence[Contribution], spec: AccumulatorSpec) -> None:
    """Check the deferred gradients. With ``staleness=Defer()``, a late gradient is deferred to the next round."""
    most = spec.options.max_per_worker
    if deferred and not spec.policy.defers:
        raise InvalidArgumentError("state: there are deferred gradients, but the staleness policy is not Defer()")
    if any(contribution.num_gradients != 1 for contribution in deferred):
        raise InvalidArgumentError("state: a deferred entry is a sum of gradients, but must be a single gradient")
    if most is not None and any(count > most for count in _by_worker(deferred).values()):
        raise InvalidArgumentError(f"state: expected at most max_per_worker={most} deferred gradients per worker")


def check_workers(workers: Sequence[Worker], log: Sequence[Contribution], spec: AccumulatorSpec) -> None:
    """Check an undelivered round's list of workers against the round's log."""
    named, most = _by_worker(log), spec.options.max_per_worker
    fits = len(set(workers)) == len(workers) and named.keys() <= set(workers)
    fits = fits and len(workers) <= (len(named) if _is_unmerged(log) else num_gradients_of(log))
    if not fits or (most is not None and any(count > most for count in named.values())):
        raise InvalidArgumentError(
            f"state: the workers of an undelivered round, {workers}, do not match its gradient counts, {dict(named)}"
        )


def _is_unmerged(log: Sequence[Contribution]) -> bool:
    """Return whether each entry of the log is a single gradient."""
    return all(contribution.num_gradients == 1 for contribution in log)


def num_gradients_of(log: Sequence[Contribution]) -> int:
    """Return how many gradients a log holds."""
    number = sum(contribution.num_gradients for contribution in log)
    if number > MAX_INT64:
        raise InvalidArgumentError(f"state: the number of gradients, {number}, does not fit in int64")
    return number
