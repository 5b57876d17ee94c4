"""Sums what gradients carry beside their rows: weights, metrics, and their places in the data."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from gradquorum.core.rounds.records import Contribution, Span, Tally


def tally_of_one(weight: float, metrics: Mapping[str, float] | None) -> Tally:
    """Return the tally of one gradient. With a weight of 0 it has no metrics, since an empty batch's loss is NaN."""
    if not metrics or not weight:
        return Tally(weight)
    sums = {}
    for name, value in metrics.items():  # Before Python 3.12, a comprehension costs a call.
        sums[name] = weight * value, weight
    return Tally(weight, sums)


def add_up(contributions: Iterable[Contribution], *, with_spans: bool = True) -> Tally:
    """Return the tally of several entries. They are added in order, so compaction does not change the result."""
    weight = 0.0
    sums: dict[str, tuple[float, float]] = {}
    spans: dict[int | str, Span] = {}
    for contribution in contributions:
        tally, worker, position = contribution.tally, contribution.worker, contribution.position
        if with_spans and worker is not None and position is not None:
            _extend(spans, worker, position, position + 1)
        if tally is None:
            weight += contribution.num_gradients
            continue
        weight += tally.weight
        for name, (value, value_weight) in tally.sums.items():
            total, total_weight = sums.get(name, (0.0, 0.0))
            sums[name] = total + value, total_weight + value_weight
        if with_spans and tally.spans:
            for worker, span in tally.spans.items():
                _extend(spans, worker, *span)
    return Tally(weight, sums, spans)


def _extend(spans: dict[int | str, Span], worker: int | str, start: int, stop: int) -> None:
    if worker in spans:
        start, stop = min(start, spans[worker][0]), max(stop, spans[worker][1])
    spans[worker] = start, stop


def batches_of(contributions: Iterable[Contribution]) -> tuple[int, ...]:
    """Return the queue's batches of the gradients in these entries."""
    batches: list[int] = []
    for contribution in contributions:
        if contribution.batch is not None:
            batches.append(contribution.batch)
        elif contribution.tally is not None:
            batches += contribution.tally.batches
    return tuple(batches)


def tally_of_sum(contributions: Sequence[Contribution]) -> Tally:
    """Return the tally of the entry that replaces these entries."""
    return replace(add_up(contributions), batches=batches_of(contributions))
