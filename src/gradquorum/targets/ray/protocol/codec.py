"""How gradients, offers and their answers travel: as typed msgpack, and buffers beside it.

Ray passes bytes on as they are. It would pickle each record by itself, through Python, which costs more than to judge
a gradient.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pickle import PickleBuffer  # only marks memory, which Ray then sends without a copy
from typing import Any, NamedTuple

import numpy as np
from msgspec import msgpack
from numpy.typing import NDArray

from gradquorum.core.engine.partition import values_at
from gradquorum.core.rounds.dedup import Marks
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.core.values.receipts import STATUSES, ApplyReceipt
from gradquorum.targets.codec import from_text, from_worker, to_text, to_worker
from gradquorum.targets.ray.protocol.messages import (
    Failure,
    Judged,
    Key,
    Offer,
    OfferedContent,
    OfferedPart,
    Part,
    PartMetadata,
    Plan,
    Prepared,
    Rows,
    Void,
)

PackedAnswers = bytes | list[Judged | Failure | Void]

_INT64 = np.dtype(np.int64)
_CODES = {status: code for code, status in enumerate(STATUSES)}


class _PartMetadata(NamedTuple):
    """A `PartMetadata`, as it travels."""

    shards: tuple[int, ...]
    num_bytes: int
    finite: bool
    late_error: bytes | None
    row_shape: tuple[int, ...] | None


class _Offer(NamedTuple):
    """The number of a gradient, who holds it, its `ApplyOptions`, and what is told of each member."""

    number: int
    shards: tuple[int, ...]
    local_step: int | None
    worker: bytes | None
    sequence: int | None
    weight: float
    lend: bool
    timeout: float | None
    metadata: list[_PartMetadata]


class _Judged(NamedTuple):
    """A `Judged` with the fields of its receipt; a status is its place in `STATUSES`."""

    status: int
    step: int
    lag: int
    num_accumulated: int
    first_status: int | None
    serial: int
    watermark: int
    marks: Marks | None


class _Part(NamedTuple):
    """A `Part` without its buffers."""

    member: int
    num_rows: int | None
    shape: tuple[int, ...]
    num_buffers: int


_encode = msgpack.Encoder().encode
_decode_offers = msgpack.Decoder(list[_Offer]).decode
_decode_judged = msgpack.Decoder(list[_Judged]).decode
_decode_plans = msgpack.Decoder(list[Plan]).decode
_decode_rows = msgpack.Decoder(list[tuple[int, list[_Part]]]).decode


def pack_offers(prepared: Sequence[Prepared]) -> bytes:
    """Return as bytes what the coordinator is told of gradients of one session."""
    return _encode([_offer(one) for one in prepared])


def _offer(prepared: Prepared) -> _Offer:
    options = prepared.options
    worker = None if options.worker is None else to_worker(options.worker)
    plain = options.local_step, worker, options.sequence, options.weight, options.lend, options.timeout
    return _Offer(
        prepared.number, tuple(prepared.parts), *plain, [_metadata(metadata) for metadata in prepared.metadata]
    )


def _metadata(metadata: PartMetadata) -> _PartMetadata:
    late_error = None if metadata.late_error is None else to_text(metadata.late_error)
    return _PartMetadata(metadata.shards, metadata.num_bytes, metadata.finite, late_error, metadata.row_shape)


def unpack_offers(session: bytes, data: bytes) -> list[Offer]:
    """Return the offers that a session has packed."""
    offers = []
    for one in _decode_offers(data):
        key, worker = (session, one.number), None if one.worker is None else from_worker(one.worker)
        offered = () if worker is None or one.sequence is None else ((worker, one.sequence),)
        parts = []
        for where, num_bytes, finite, late_error, row_shape in one.metadata:
            content = OfferedContent(key, where, num_bytes, finite, row_shape, offered)
            parts.append(OfferedPart(content, False, None if late_error is None else from_text(late_error), row_shape))
        options = ApplyOptions(one.local_step, worker, one.sequence, one.weight, one.lend, one.timeout)
        offers.append(Offer(key, one.shards, tuple(parts), options))
    return offers


def pack_judged(answers: list[Judged | Failure | Void]) -> PackedAnswers:
    """Return what became of offers: as bytes if all were judged, else as it is, as Ray carries all errors."""
    packed = []
    for answer in answers:
        if not isinstance(answer, Judged):
            return answers
        receipt, serial, watermark, marks = answer
        first = None if receipt.first_status is None else _CODES[receipt.first_status]
        judged = _CODES[receipt.status], receipt.step, receipt.lag, receipt.num_accumulated, first
        packed.append(_Judged(*judged, serial, watermark, marks))
    return _encode(packed)


def unpack_judged(packed: PackedAnswers) -> list[Any]:
    """Return the answers that a coordinator has packed; only of several gradients one may be `Void`."""
    if not isinstance(packed, bytes):
        return packed
    answers = []
    for code, step, lag, num_accumulated, first, serial, watermark, marks in _decode_judged(packed):
        receipt = ApplyReceipt(STATUSES[code], step, lag, num_accumulated, None if first is None else STATUSES[first])
        answers.append(Judged(receipt, serial, watermark, marks))
    return answers


def pack_plans(plans: Sequence[Plan]) -> bytes:
    """Return plans as bytes."""
    return _encode(plans)


def unpack_plans(data: bytes) -> list[Plan]:
    """Return the plans that were packed."""
    return _decode_plans(data)


def pack_rows(items: Sequence[tuple[int, Mapping[int, Part]]]) -> tuple[bytes, list[PickleBuffer]]:
    """Return rows of one session as bytes and, apart from them and not copied, the buffers that they lie in.

    Each item is the number of a gradient, and its parts by member.
    """
    metadata, buffers = [], []
    for number, parts in items:
        of_gradient = [_Part(member, part.num_rows, part.shape, len(part.buffers)) for member, part in parts.items()]
        metadata.append((number, of_gradient))
        buffers += [PickleBuffer(buffer) for part in parts.values() for buffer in part.buffers]
    return _encode(metadata), buffers


def unpack_rows(
    session: bytes, data: bytes, buffers: Sequence[Any], dtypes: Sequence[np.dtype[Any]]
) -> dict[Key, dict[int, Rows]]:
    """Return the rows that a session has packed, by key and member: their arrays lie in the buffers.

    `dtypes` are those of the members.
    """
    unpacked, rest = {}, iter(buffers)
    for number, of_gradient in _decode_rows(data):
        unpacked[session, number] = {
            member: _rows(num_rows, shape, [next(rest) for _ in range(num_buffers)], dtypes[member])
            for member, num_rows, shape, num_buffers in of_gradient
        }
    return unpacked


def _rows(num_rows: int | None, shape: tuple[int, ...], buffers: Sequence[Any], dtype: np.dtype[Any]) -> Rows:
    if num_rows is None:
        return Rows(None, _array(shape, dtype, *buffers))
    indices = _array((num_rows,), _INT64, buffers[0])
    begin = values_at(num_rows) if len(buffers) == 1 else 0
    return Rows(indices, _array((num_rows, *shape), dtype, buffers[-1], begin))


def _array(shape: tuple[int, ...], dtype: np.dtype[Any], buffer: Any = None, begin: int = 0) -> NDArray[Any]:
    """Return an array that lies in a buffer, from so many bytes on; one of no elements lies nowhere."""
    return np.empty(shape, dtype) if 0 in shape else np.ndarray(shape, dtype, buffer, begin)
