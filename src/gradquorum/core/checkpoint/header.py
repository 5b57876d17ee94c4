"""The schema of the JSON header of a saved accumulator. The field names are part of the file format."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, TypeVar

import msgspec
import numpy as np
from msgspec import UNSET, UnsetType

from gradquorum.core.checkpoint.spec import SavedSpec
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.rounds.batch_set import BatchSet
from gradquorum.core.rounds.membership import Worker

HEADER = "header"
"""The name of the array that holds the header."""
VERSION = 4
"""The newest format version. Increase it if an older release would misread new files. All earlier ones stay readable.

Version 4 added the queue's batches. A state without any leaves those fields out, and has version 3.
"""

Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
Count = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
RowShape = Annotated[tuple[Count, ...], msgspec.Meta(max_length=64)] | None
S = TypeVar("S")


class TallyHeader(msgspec.Struct, forbid_unknown_fields=True):
    """What an entry of a log carries beside its rows. The reals are text, because JSON has no NaN or infinity."""

    weight: str
    sums: dict[str, tuple[str, str]]
    """For each metric, its weighted sum and the weight of the gradients that have it."""
    spans: list[tuple[Worker, Count, Count]]
    """For a sum of gradients, each worker's position before its first gradient and after its last one."""
    batches: tuple[Count, ...] | UnsetType = UNSET
    """For a sum of gradients, their batches."""


class ContributionHeader(msgspec.Struct, forbid_unknown_fields=True):
    """An entry of a log: one gradient, or the sum of several."""

    forms: tuple[RowShape, ...]
    """For each parameter, the shape of one row, or the whole shape if the gradient is dense. None if it is unknown."""
    num_gradients: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)] = 1
    worker: Worker | None = None
    sequence: Count | None = None
    """The sequence number that the worker gave this gradient, so that duplicates can be detected."""
    lag: Annotated[int, msgspec.Meta(ge=0)] = 0
    """How many steps late the gradient was. It is 0 unless `gq.Weighted` scales stale gradients down.

    The field has no upper bound, because the difference of two int64 step numbers can exceed int64.
    """
    position: Count | None = None
    """The worker's position before this gradient."""
    tally: TallyHeader | None = None
    batch: Count | UnsetType = UNSET


class RoundHeader(msgspec.Struct, forbid_unknown_fields=True):
    """The gradients of a step that reached its quorum, but that no `take_grad` call has returned yet."""

    step: Int64
    workers: tuple[Worker, ...]
    log: list[ContributionHeader]
    batches: BatchSet | UnsetType = UNSET
    """The batches that have counted, up to and including this round."""


class MarksHeader(msgspec.Struct, forbid_unknown_fields=True):
    """The sequence numbers recently seen from a worker, which identify duplicate gradients."""

    worker: Worker
    highest: Count
    window: bytes
    """What happened to each recent gradient. Byte `i` describes the gradient with sequence number `highest - i`.

    The byte is 0 if that gradient has not arrived. Otherwise, it is the 1-based position of the gradient's status in
    the enum `ApplyStatus`.
    """


class Header(msgspec.Struct, forbid_unknown_fields=True):
    """The whole state of an accumulator, except for the ids and values of its gradients."""

    spec: SavedSpec | str
    """The accumulator's configuration. Version 1 stores it as text."""
    step: Int64
    published_step: Int64
    """The latest step whose parameters were announced to the workers as ready."""
    num_stale: Count
    log: list[ContributionHeader]
    accepted: list[tuple[Worker, Count]]
    """The number of gradients in `log` from each worker."""
    deferred: list[ContributionHeader]
    """The stale gradients that ``staleness=gq.Defer()`` keeps for the next step instead of dropping them."""
    undelivered: list[RoundHeader]
    marks: list[MarksHeader]
    members: list[tuple[Worker, bool]]
    """Each worker that ever joined, and whether it is still live."""
    positions: list[tuple[Worker, Count]] = []
    """The number of each worker's gradients that were used or skipped, or are in this state. Version 3 added it."""
    finishes: list[tuple[Worker, Count]] = []
    """How often each worker has finished since the last epoch ended."""
    batches: BatchSet | UnsetType = UNSET
    """The queue's batches that were used or skipped, or are in this state."""
    version: int = VERSION


def check_worker_can_be_saved(worker: Worker) -> None:
    """Check that a worker's name can be stored in a header.

    Raises:
        InvalidArgumentError: JSON cannot represent the name.
    """
    try:
        msgspec.json.encode(worker)
    except ValueError as error:
        raise InvalidArgumentError(
            f"worker: the name cannot be encoded as JSON, which this server's checkpoints require: {error}"
        ) from error


class _Version(msgspec.Struct):
    version: int


def to_json(header: Header) -> bytes:
    """Return the header as JSON.

    Raises:
        InvalidArgumentError: a worker's name cannot be written.
    """
    try:
        return msgspec.json.encode(header)
    except ValueError as error:
        raise InvalidArgumentError(f"state: a worker's name cannot be encoded as JSON: {error}") from error


def version_of(state: Mapping[str, Any]) -> int:
    """Return the version of a state's format.

    Raises:
        InvalidArgumentError: the state has no header.
    """
    return _decode(state, _Version).version


def header_of(state: Mapping[str, Any]) -> Header:
    """Return the header of a state.

    Raises:
        InvalidArgumentError: the state has no header, or has a newer format version.
    """
    version = version_of(state)
    if not 1 <= version <= VERSION:
        raise InvalidArgumentError(
            f"state: expected version 1 to {VERSION}, got {version}: load it with the release that saved it"
        )
    return _decode(state, Header)


def _decode(state: Mapping[str, Any], schema: type[S]) -> S:
    array = state.get(HEADER) if isinstance(state, Mapping) else None
    if not isinstance(array, np.ndarray) or array.dtype != np.uint8 or array.ndim != 1:
        raise InvalidArgumentError(
            f"state: expected a mapping with a uint8 array {HEADER!r}, as returned by state_dict()"
        )
    try:
        return msgspec.json.decode(array.tobytes(), type=schema)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidArgumentError(f"state: the header is not that of a saved accumulator: {error}") from error
