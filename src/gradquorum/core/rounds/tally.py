"""Sums what gradients carry beside their rows: weights, metrics, and their workers' positions in the data."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from gradquorum.core.inputs.staleness import AbstractStaleness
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


def positions_before(contributions: Iterable[Contribution]) -> dict[int | str, int]:
    """Return the position to which each worker goes back if these entries are dropped."""
    return {worker: start for worker, (start, _) in add_up(contributions).spans.items()}


def set_back(before: Mapping[int | str, int], after: Mapping[int | str, int]) -> list[int | str]:
    """Return the workers whose positions are lower in `after`."""
    return [worker for worker, position in list(before.items()) if after.get(worker, 0) < position]


def advance(positions: dict[int | str, int], reached: Mapping[int | str, int]) -> None:
    """Raise `positions` to those that a round has reached. A deferred gradient may follow its worker's later ones."""
    for worker, position in reached.items():
        if position > positions.get(worker, 0):
            positions[worker] = position


def why_no_positions(staleness: AbstractStaleness, num_workers: int | None, num_saved: int | None) -> str | None:
    """Return the message for reading a position, if that would make batches count twice or never.

    `num_saved` is the number of workers that a checkpoint's positions are for. Either number may be unknown.
    """
    if staleness.defers:
        return (
            "position: expected a staleness policy that keeps each worker's batches in order, got Defer, which trains "
            "a late batch after the next one. To keep late gradients, create the group with staleness=gq.Window(1)"
        )
    if num_workers is not None and num_saved not in (None, num_workers):
        return (
            f"position: the checkpoint has the positions of {num_saved} workers, but the group expects {num_workers}, "
            f"so they would pick other batches. Resume with {num_saved} workers. To start again at position 0, create "
            "Parameters with a new checkpoint= folder, call load with the old one, and reset your epoch in params.extra"
        )
    return None
