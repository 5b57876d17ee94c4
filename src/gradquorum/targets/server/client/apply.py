"""Client side of `apply_grad`: coalesces the gradient and writes it once, to memory that the server reads.

A small gradient travels inside the request. A larger one is written to a buffer.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from gradquorum.core.accumulator.reducers import fast_paths, make_mergers
from gradquorum.core.engine.interface import AbstractSparseReducer, PlainBlock
from gradquorum.core.engine.partition import aligned
from gradquorum.core.errors import no_memory
from gradquorum.core.inputs.arrays import MAX_INT64
from gradquorum.core.inputs.plain import PlainGradient
from gradquorum.core.inputs.specs import AccumulatorSpec
from gradquorum.core.inputs.validation import CheckedDense, CheckedGradient, CheckedSparse
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.core.system.cores import num_cores
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.core.values.text import to_worker
from gradquorum.targets.coalescing import coalesce, is_coalesced
from gradquorum.targets.codec import pack_hold, unpack_receipt
from gradquorum.targets.server.client.connection import Connection
from gradquorum.targets.server.client.session import Session
from gradquorum.targets.server.protocol import messages as m
from gradquorum.targets.server.protocol.layout import gradient_parts, is_zero_copy, write

INLINE_BYTES = 1 << 12
"""Gradients up to this size are sent inside the message."""


class Sender:
    """Sends the gradients of one open accumulator to its server. It is immutable after `__init__`."""

    def __init__(self, session: Session, handle: int, spec: AccumulatorSpec) -> None:
        self._session = session
        self._handle = handle  # The number by which requests refer to the open accumulator.
        # Divide this machine's cores among the workers. Using more threads would slow down another worker.
        share = num_cores() // (spec.options.expected_workers or 1)
        self._mergers = make_mergers(spec, num_threads=max(share, 1))
        self._members = tuple(spec.members.values())
        self._fast_paths = fast_paths(spec, self._mergers)

    def apply(self, gradients: CheckedGradient, options: ApplyOptions) -> ApplyReceipt:
        """Submit a gradient. The gradient is always copied, so the caller may reuse its arrays immediately.

        Raises:
            GradQuorumError: any error that an in-process accumulator would raise.
            UnavailableError: the server is gone.
        """
        copied = any(self._mergers) and not is_zero_copy(self._members, gradient_parts(gradients)[0])
        try:
            pieces = [_piece(*one, copied) for one in zip(self._mergers, gradients, strict=True)]
        except MemoryError as error:
            raise no_memory(error) from error
        return self._send_pieces(pieces, options)

    def apply_plain(self, gradient: PlainGradient, options: ApplyOptions) -> ApplyReceipt | None:
        """Try the fast path of `apply`. Return None, without side effects, if the input needs full validation."""
        pieces = []
        for (reducer, row_shape, num_table_rows), (indices, values) in zip(self._fast_paths, gradient, strict=False):
            if row_shape is None:
                row_shape = np.asarray(values).shape[1:]
            try:
                # If the ids are strictly increasing, this call only validates them. Otherwise it also coalesces the
                # rows. The last three arguments are `weight`, `zero_copy` and `check_finite`.
                block = reducer.plain_block(indices, values, row_shape, num_table_rows, 1.0, True, False)
            except MemoryError as error:
                raise no_memory(error) from error
            if block is None:
                return None
            pieces.append(_packed_piece(reducer, block, row_shape))
        return self._send_pieces(pieces, options) if pieces else None

    def _send_pieces(self, pieces: list[_Piece], options: ApplyOptions) -> ApplyReceipt:
        if len(pieces) == 1:
            part, num_bytes, write_to = pieces[0]
            return self._send((part,), num_bytes, write_to, options)
        starts, end = [], 0
        for piece in pieces:
            starts.append(aligned(end))
            end = starts[-1] + piece.num_bytes

        def write_all(memory: Any) -> None:
            with memoryview(memory) as view:
                for piece, start in zip(pieces, starts, strict=True):
                    piece.write_to(view[start:])

        return self._send(tuple([piece.part for piece in pieces]), end, write_all, options)

    def _send(
        self, parts: tuple[m.Part, ...], num_bytes: int, write_to: Callable[[Any], None], options: ApplyOptions
    ) -> ApplyReceipt:
        reply = self._session.with_connection(self._exchange, options, parts, num_bytes, write_to)
        if options.hold is not None:
            options.hold.start = reply.start
        return unpack_receipt(reply.status, reply.step, reply.lag, reply.num_accumulated, reply.first_status)

    def _exchange(
        self,
        connection: Connection,
        options: ApplyOptions,
        parts: tuple[m.Part, ...],
        num_bytes: int,
        write_to: Callable[[Any], None],
    ) -> Any:
        """Write the gradient to the request or to a buffer, send the request, and return the reply."""
        if num_bytes <= INLINE_BYTES:
            inline = bytearray(num_bytes)
            write_to(inline)
            return self._offer(connection, options, parts, None, bytes(inline))
        while True:
            buffer = self.buffer(connection, num_bytes, options)
            if isinstance(buffer, m.Failure):
                return buffer
            write_to(connection.free[buffer])
            connection.in_use[buffer] = connection.free.pop(buffer)
            reply = self._offer(connection, options, parts, buffer, None)
            # `Reclaimed` means that the server has meanwhile released this connection's free buffers, including this
            # one. The retry allocates a new buffer. The server never releases a buffer before its first use, so one
            # retry is enough.
            if type(reply) is not m.Reclaimed:
                return reply

    def _offer(
        self,
        connection: Connection,
        options: ApplyOptions,
        parts: tuple[m.Part, ...],
        buffer: int | None,
        inline: bytes | None,
    ) -> Any:
        """Send the `Apply` request for a gradient that has been written, and return the reply."""
        worker = None if options.worker is None else to_worker(options.worker)
        message = m.Apply(
            self._handle,
            buffer,
            inline,
            parts,
            options.local_step,
            worker,
            options.sequence,
            options.weight,
            options.timeout,
            None if options.hold is None else pack_hold(options.hold),
            options.position,
            options.metrics,
            options.batch,
        )
        reply = self._session.exchange(connection, message, outcome_known=False, ahead=True)
        if type(reply) is m.ApplyReply:  # This is the normal reply. It lists the buffers that the server is done with.
            connection.give_back(reply.freed, reply.reclaimed)
        elif type(reply) is m.Reclaimed:
            connection.give_back((), reply.reclaimed)
        return reply

    def buffer(self, connection: Connection, num_bytes: int, options: ApplyOptions) -> Any:
        """Return the number of the smallest free buffer that fits. If none fits, request a new buffer.

        If the server rejects the request, return its `Failure`.
        """
        free = connection.free
        best: int | None = None
        for number, memory in free.items():
            if num_bytes <= len(memory) and (best is None or len(memory) < len(free[best])):
                best = number
        if best is not None:
            return best
        # All free buffers are too small. Release them, because later gradients will be about as large as this one.
        spare = tuple(list(free)[: m.MAX_IDS])
        worker = None if options.worker is None else to_worker(options.worker)
        identity = options.local_step, worker, options.sequence
        reply = self._session.exchange(
            connection, m.Allocate(self._handle, _buffer_size_for(num_bytes), options.timeout, spare, *identity)
        )
        for number in spare:
            del free[number]
        if type(reply) is m.Failure:
            return reply
        return connection.add_buffer(reply)


class _Piece(NamedTuple):
    """One member's gradient, ready to be written. `part` describes its shape to the server."""

    part: m.Part
    num_bytes: int
    write_to: Callable[[Any], None]


def _packed_piece(reducer: AbstractSparseReducer, block: PlainBlock, row_shape: tuple[int, ...]) -> _Piece:
    return _Piece(m.Part(len(block), row_shape), block.packed_bytes, functools.partial(reducer.pack, block))


def _piece(merger: AbstractSparseReducer | None, gradient: CheckedSparse | CheckedDense, copied: bool) -> _Piece:
    """Prepare one member's gradient for writing.

    A sparse gradient is coalesced here, because the server can use rows in place only if the ids are sorted and unique.

    Args:
        merger: the object that sorts and sums the member's rows, or None to leave the gradient as it is.
        gradient: the member's sparse or dense gradient.
        copied: whether the gradient is so small that the server will copy it. The server sorts the ids as it copies, so
            unsorted ids need no work here. Such a gradient is coalesced only if it has repeated ids.
    """
    if (
        merger is not None
        and isinstance(gradient, CheckedSparse)
        and gradient.row_shape is not None  # None means that this member's gradient is omitted or empty.
        and not (copied and (is_coalesced(gradient.indices) or is_coalesced(np.sort(gradient.indices))))
    ):
        block = merger.plain_block(*gradient[:2], gradient.row_shape, MAX_INT64, 1.0, True, False)
        if block is not None:
            return _packed_piece(merger, block, gradient.row_shape)
        indices, values = coalesce(merger, gradient)
        gradient = gradient._replace(indices=indices, values=values)
    (part,), arrays, num_bytes = gradient_parts((gradient,))
    return _Piece(part, num_bytes, lambda memory: write(memory, arrays))


def _buffer_size_for(num_bytes: int) -> int:
    """Add an eighth to a size and round up to whole pages, so that gradients of similar size can reuse a buffer."""
    return -(-num_bytes * 9 // (8 * 4096)) * 4096
