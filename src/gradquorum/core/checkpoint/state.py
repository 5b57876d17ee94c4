"""Serialization of an accumulator's state to named arrays, and back.

The array ``"header"`` is JSON as uint8 (see `header.py`).

The other arrays hold the gradients. The name of an array says where it belongs:

* ``"log.3.0.rows"``: the array ``rows`` of member 0, in contribution 3 of the current round.
* ``"deferred.3.0.rows"``: likewise, in the log of stale gradients that ``staleness=Defer()`` keeps for the next round.
* ``"undelivered.1.3.0.rows"``: likewise, in a round that has reached its quorum, but that `take_grad` has not returned
  yet. There can be several such rounds, and the 1 is the index among them.

All arrays are plain NumPy arrays, so any array format can store them. `decode` does not trust its input, and validates
every part before using it.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from msgspec import UNSET
from numpy.typing import NDArray

from gradquorum.core.checkpoint.checks import (
    by_name,
    check_accepted,
    check_batches,
    check_contribution,
    check_deferred,
    check_workers,
    num_gradients_of,
)
from gradquorum.core.checkpoint.header import (
    HEADER,
    ContributionHeader,
    Header,
    MarksHeader,
    RoundHeader,
    TallyHeader,
    header_of,
    to_json,
)
from gradquorum.core.checkpoint.spec import check_same, to_saved, without_new_buffers
from gradquorum.core.engine.records import DenseParts, SparseParts
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.specs import MAX_BYTES, AbstractSpec, AccumulatorSpec, SparseSpec
from gradquorum.core.rounds.batch_set import NO_BATCHES
from gradquorum.core.rounds.dedup import Marks, check_marks
from gradquorum.core.rounds.records import (
    Contribution,
    DetachedRound,
    RowShapes,
    Snapshot,
    Tally,
    conflict,
    merged_row_shapes,
)


def encode(snapshot: Snapshot, spec: AccumulatorSpec, reducers: Sequence[Any]) -> dict[str, NDArray[Any]]:
    """Serialize a snapshot of an accumulator's state to named arrays, all of which are copies.

    Raises:
        InvalidArgumentError: a worker's name cannot be encoded as JSON.
        MemoryError: an allocation failed.
    """
    header = Header(
        spec=to_saved(spec),
        step=snapshot.step,
        published_step=snapshot.published_step,
        num_stale=snapshot.num_stale,
        log=_headers(snapshot.log),
        accepted=list(snapshot.accepted.items()),
        deferred=_headers(snapshot.deferred),
        undelivered=[
            RoundHeader(
                detached.step, tuple(detached.workers), _headers(detached.contributions), detached.batches or UNSET
            )
            for detached in snapshot.undelivered
        ],
        # The marks are the sequence numbers of each worker's recent gradients. They identify duplicates.
        marks=[MarksHeader(worker, marks.highest, marks.window) for worker, marks in snapshot.marks.items()],
        members=list(snapshot.workers.items()),  # The file format calls the workers "members".
        positions=list(snapshot.positions.items()),
        finishes=list(snapshot.finishes.items()),
        batches=snapshot.batches or UNSET,
        version=4 if snapshot.batches else 3,
    )
    arrays = {HEADER: np.frombuffer(to_json(header), np.uint8).copy()}
    undelivered = [detached.contributions for detached in snapshot.undelivered]
    for prefix, log in _logs(snapshot.log, snapshot.deferred, undelivered):
        for i, contribution in enumerate(log):
            for member, (reducer, block) in enumerate(zip(reducers, contribution.blocks, strict=True)):
                for part, array in reducer.export_block(block).to_arrays().items():
                    arrays[f"{prefix}.{i}.{member}.{part}"] = array
    return arrays


def decode(state: Mapping[str, Any], spec: AccumulatorSpec, reducers: Sequence[Any]) -> Snapshot:
    """Validate the named arrays in `state`, and deserialize them to a snapshot.

    `reducers` has one object per member, which converts that member's arrays to the in-memory gradient format.

    Raises:
        InvalidArgumentError: the state is invalid, or has a different spec.
        MemoryError: an allocation failed.
    """
    header = header_of(state)
    stored = without_new_buffers(spec, header.spec) if header.version < 3 else spec
    check_same(header.spec, stored, any_workers=bool(header.batches))
    by_block = _grouped(state)
    undelivered = [detached.log for detached in header.undelivered]
    logs: dict[str, list[Contribution]] = {}
    for prefix, log in _logs(header.log, header.deferred, undelivered):
        for i, one in enumerate(log):
            for member in range(len(stored.members), len(spec.members)):  # The stored gradient omits these members.
                one.forms += (None,)
                by_block.setdefault(f"{prefix}.{i}.{member}", DenseParts(None, 0, 0.0, weighted=True).to_arrays())
        logs[prefix] = [_contribution(f"{prefix}.{i}", one, by_block, spec, reducers) for i, one in enumerate(log)]
    if by_block:
        raise InvalidArgumentError(f"state: unexpected array {next(iter(by_block))!r}, which belongs to no gradient")
    log, deferred = logs["log"], tuple(logs["deferred"])
    check_deferred(deferred, spec)
    _row_shapes(deferred, spec)
    accepted = by_name("accepted", header.accepted)
    check_accepted(accepted, log, spec)
    batches = header.batches or NO_BATCHES
    check_batches(batches, [one for entries in logs.values() for one in entries])
    return Snapshot(
        header.step,
        header.published_step,
        header.num_stale,
        log,
        num_gradients_of(log),
        _row_shapes(log, spec),
        accepted,
        deferred,
        [_detached_round(detached, logs[f"undelivered.{i}"], spec) for i, detached in enumerate(header.undelivered)],
        by_name("marks", [(marks.worker, check_marks(Marks(marks.highest, marks.window))) for marks in header.marks]),
        by_name("members", header.members),
        by_name("positions", header.positions),
        by_name("finishes", header.finishes),
        batches,
    )


def _headers(log: Sequence[Contribution]) -> list[ContributionHeader]:
    return [
        ContributionHeader(
            one.row_shapes,
            one.num_gradients,
            one.worker,
            one.sequence,
            one.lag,
            one.position,
            _saved(one.tally),
            UNSET if one.batch is None else one.batch,
        )
        for one in log
    ]


def _saved(tally: Tally | None) -> TallyHeader | None:
    if tally is None:
        return None
    sums = {name: (repr(total), repr(weight)) for name, (total, weight) in tally.sums.items()}
    spans = [(worker, *span) for worker, span in tally.spans.items()]
    return TallyHeader(repr(tally.weight), sums, spans, tally.batches or UNSET)


def _tally(where: str, header: TallyHeader | None) -> Tally | None:
    if header is None:
        return None
    try:
        weight = float(header.weight)
        sums = {name: (float(total), float(weight)) for name, (total, weight) in header.sums.items()}
    except ValueError as error:
        raise InvalidArgumentError(f"state: {where}: expected numbers as weights and metrics: {error}") from error
    if not (weight >= 0 and all(weight > 0 for _, weight in sums.values())):
        raise InvalidArgumentError(f"state: {where}: expected positive weights, got {header}")
    return Tally(weight, sums, {worker: (start, stop) for worker, start, stop in header.spans}, header.batches or ())


def _logs(log: Any, deferred: Any, undelivered: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    """Yield each list of contributions with the prefix of its arrays' names."""
    yield "log", log
    yield "deferred", deferred
    for i, detached in enumerate(undelivered):
        yield f"undelivered.{i}", detached


def has_rows(state: Mapping[str, NDArray[np.generic]], member: int, ids: NDArray[np.int64] | None) -> bool:
    """Return whether the current round has a gradient for one of a member's `ids`, or for any row if that is None."""
    for i, contribution in enumerate(header_of(state).log):
        indices = state.get(f"log.{i}.{member}.indices")
        if indices is None:  # The member is dense, and `forms` tells whether the gradient omits it.
            if contribution.forms[member] is not None:
                return True
        elif indices.size if ids is None else np.isin(indices, ids).any():
            return True
    return False


def _grouped(state: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    """Group the arrays by contribution and member: ``"log.3.0.rows"`` becomes ``result["log.3.0"]["rows"]``."""
    grouped: dict[str, dict[str, Any]] = {}
    for name, array in state.items():
        if name == HEADER:
            continue
        words = name.split(".") if isinstance(name, str) else []
        length = 4 if words and words[0] == "undelivered" else 3
        grouped.setdefault(".".join(words[:length]), {})[".".join(words[length:])] = array
    return grouped


def _contribution(
    where: str,
    header: ContributionHeader,
    by_block: dict[str, dict[str, Any]],
    spec: AccumulatorSpec,
    reducers: Sequence[Any],
) -> Contribution:
    """Decode one contribution, and remove its arrays from `by_block`."""
    if len(header.forms) != len(spec.members):  # `forms` holds each member's row shape.
        raise InvalidArgumentError(f"state: {where}: expected {len(spec.members)} members, got {len(header.forms)}")
    check_contribution(where, header, spec)
    blocks = []
    for i, (member, reducer_spec) in enumerate(zip(spec.members.values(), spec.reducer_specs(), strict=True)):
        arrays, row_shape = by_block.pop(f"{where}.{i}", {}), header.forms[i]
        kind = SparseParts if isinstance(member, SparseSpec) else DenseParts
        try:
            size = None if row_shape is None else _num_elements(row_shape, reducer_spec.dtype.itemsize)
            parts = kind.from_arrays(arrays, reducer_spec, size, header.num_gradients)
            if isinstance(parts, SparseParts):
                _check_rows(member, parts)
            blocks.append(reducers[i].import_block(parts, header.num_gradients))
        except InvalidArgumentError as error:
            raise InvalidArgumentError(f"state: {where}.{i}: {error}") from error
    return Contribution(
        tuple(blocks),
        header.forms,
        sum(block.num_bytes for block in blocks),
        header.worker,
        header.sequence,
        header.position,
        None if header.batch is UNSET else header.batch,
        num_gradients=header.num_gradients,
        lag=header.lag,
        tally=_tally(where, header.tally),
    )


def _num_elements(row_shape: tuple[int, ...], item_bytes: int) -> int:
    size = math.prod(row_shape)
    if size * max(item_bytes, 8) > MAX_BYTES:
        raise InvalidArgumentError(f"expected rows of less than 2**63 bytes, got {row_shape}")
    return size


def _check_rows(member: AbstractSpec, parts: SparseParts) -> None:
    declared = member.shape
    if not member.keyed and len(parts.indices) and parts.indices[0] < 0:
        raise InvalidArgumentError("indices: expected non-negative ids in ascending order")
    rows = declared[0] if declared else None
    if rows is not None and len(parts.indices) and parts.indices[-1] >= rows:
        raise InvalidArgumentError(f"indices: expected ids below {rows}, got {parts.indices[-1]}")


def _detached_round(header: RoundHeader, log: list[Contribution], spec: AccumulatorSpec) -> DetachedRound:
    """Validate and build the record of a log that reached its quorum, but that `take_grad` has not returned."""
    if not log:
        raise InvalidArgumentError("state: an undelivered round has no gradients")
    check_workers(header.workers, log, spec)
    num_bytes = sum(contribution.num_bytes for contribution in log)
    return DetachedRound(
        log,
        _row_shapes(log, spec),
        num_gradients_of(log),
        num_bytes,
        header.step,
        0,
        header.workers,
        header.batches or NO_BATCHES,
    )


def _row_shapes(log: Sequence[Contribution], spec: AccumulatorSpec) -> RowShapes:
    """Return a log's row shapes. Raise unless they agree with each other and with the declared shapes."""
    row_shapes: RowShapes = (None,) * len(spec.members)
    for contribution in log:
        if conflict(row_shapes, contribution.row_shapes) is not None:
            raise InvalidArgumentError("state: the gradients have different row shapes")
        row_shapes = merged_row_shapes(row_shapes, contribution.row_shapes)
    for row_shape, member in zip(row_shapes, spec.members.values(), strict=True):
        if row_shape is None or not member.shape:
            continue
        declared = member._row_shape
        num_more = len(row_shape) - len(declared)  # A table's rows may have more dims than were declared.
        fits = num_more == 0 or (num_more > 0 and isinstance(member, SparseSpec))
        if not fits or any(want not in (None, size) for want, size in zip(declared, row_shape, strict=False)):
            raise InvalidArgumentError(f"state: expected rows of the declared shape {declared}, got {row_shape}")
    return row_shapes
