"""Server side of `apply_grad`: allocates shared memory for a gradient, then validates and accumulates the gradient.

The client can write to its buffer at any time, so nothing in the buffer is trusted. Sizes are checked against the
memory that the server allocated, ids are copied before they are validated, and values are only used in arithmetic.
"""

from __future__ import annotations

import contextlib
import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.accumulator.core import AccumulatorCore
from gradquorum.core.dtypes import round_weight
from gradquorum.core.errors import GradQuorumError, InvalidArgumentError
from gradquorum.core.inputs.arguments import check_metrics
from gradquorum.core.inputs.limits import MAX_DIMENSIONS
from gradquorum.core.inputs.specs import SparseSpec, where_of
from gradquorum.core.inputs.validation import (
    CheckedDense,
    CheckedSparse,
    check_dense,
    check_sparse,
    empty_sparse,
)
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.pacing import wait_after
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.targets.codec import pack_receipt, unpack_hold, unpack_receipt
from gradquorum.targets.server.protocol import messages as m
from gradquorum.targets.server.protocol.layout import MIN_ZERO_COPY_BYTES, arrays_of, is_zero_copy, num_gradient_bytes
from gradquorum.targets.server.service.context import ServerContext
from gradquorum.targets.server.service.peer import Peer
from gradquorum.targets.server.service.registry import HostedAccumulator
from gradquorum.targets.server.service.waits import wait_for_step, wait_while_connected


def handle_allocate(server: ServerContext, peer: Peer, message: m.Allocate) -> tuple[m.Allocated, int]:
    """Allocate a buffer once it fits within the server's memory limit. Return the reply and a file descriptor."""
    hosted, handle = peer.session.get(message.handle)
    peer.buffers.drop(message.spare)
    m.check(message.num_bytes > 0, "expected a buffer of at least one byte")
    # A small gradient is copied, so it briefly needs twice its size.
    needed = message.num_bytes if message.num_bytes >= MIN_ZERO_COPY_BYTES else 2 * message.num_bytes
    deadline = Deadline(message.timeout)
    worker = None if message.worker is None else hosted.read_worker(message.worker)
    options = ApplyOptions(message.local_step, worker, message.sequence)
    server.budget.wait(peer, hosted, handle, needed, deadline, options)
    mapping, descriptor = server.budget.memory.make(message.num_bytes)
    peer.deadline = deadline
    return m.Allocated(
        peer.buffers.add(mapping), message.num_bytes, peer.buffers.freed(), peer.buffers.reclaimed()
    ), descriptor


def handle_apply(server: ServerContext, peer: Peer, message: m.Apply) -> m.ApplyReply | m.Reclaimed:
    """Apply a gradient. The reply also tells the client which of its buffers are freed or reclaimed."""
    # `_apply` is a separate function so that its views of the buffer are deleted on return. The buffer is then
    # reusable, unless the accumulator uses it in place.
    receipt = _apply(server, peer, message)
    if receipt is None:
        return m.Reclaimed(peer.buffers.reclaimed())
    if server.budget.waiting:  # Other requests are waiting for memory, so this client must not keep unused buffers.
        peer.buffers.reclaim()
    return m.ApplyReply(*pack_receipt(receipt), peer.buffers.freed(), peer.buffers.reclaimed())


def hold_reply(server: ServerContext, peer: Peer, message: m.Apply, reply: m.ApplyReply) -> None:
    """Wait until the worker of an apply may begin its next step, and add that step to the reply."""
    if message.hold is None or message.worker is None:
        return
    peer.request = None  # An apply that waits for memory must not expect a gradient from this connection.
    (counted_step, used, seconds), now = message.hold, monotonic()
    waited = now - (peer.busy_since or now)  # The apply may have waited for memory.
    hold = unpack_hold(counted_step, used, max(seconds - waited, 0.0))
    receipt = unpack_receipt(reply.status, reply.step, reply.lag, reply.num_accumulated, reply.first_status)
    with contextlib.suppress(GradQuorumError):  # After a close or a timeout, the client still gets its receipt.
        hosted, handle = peer.session.get(message.handle)
        wait = wait_after(hosted.spec, hosted.state, hosted.read_worker(message.worker), hold, receipt)
        reply.start = wait_for_step(peer.channel, hosted.state, handle, wait)
    if server.budget.waiting:
        peer.buffers.reclaim()
    # The round is usually over by now, so the client can reuse the buffer of this very gradient.
    reply.freed += peer.buffers.freed()
    reply.reclaimed += peer.buffers.reclaimed()


def _apply(server: ServerContext, peer: Peer, message: m.Apply) -> ApplyReceipt | None:
    """Validate a gradient and pass it to its accumulator. Return None if its buffer has been reclaimed."""
    deadline, peer.deadline = peer.deadline, None
    # Call `_read` before anything can raise, because only a buffer that has been read is later reported as freed.
    buffer = message.buffer
    memory = np.frombuffer(message.inline or b"", np.uint8) if buffer is None else _read(server, peer, buffer)
    if memory is None:
        return None
    hosted, handle = peer.session.get(message.handle)
    worker: Worker | None = None
    if message.worker is not None:
        worker = hosted.read_worker(message.worker)
    else:
        m.check(not hosted.needs_worker, "expected a worker")
        m.check(message.sequence is None, "expected a worker, since a sequence number was passed")
    m.check(message.weight == 1 or bool(hosted.weight_dtypes), "expected a weight of 1 without a weighted mean")
    for dtype in hosted.weight_dtypes:
        rounded = round_weight(message.weight, dtype)
        m.check(message.weight == 0 or (math.isfinite(rounded) and rounded > 0), "expected a finite weight, 0 or more")
    if message.weight == 0:  # In a weighted mean, this gradient's rows could be divided by a total weight of 0.
        for spec, part in zip(hosted.members, message.parts, strict=False):
            is_empty = part.shape is None or part.num_rows == 0
            m.check(is_empty or spec.reduction_type != "MEAN_BY_WEIGHT", "expected no values with a weight of 0")
    zero_copy = False  # Whether the accumulator may use the values in place. Only large gradients qualify.
    if buffer is not None and len(memory) >= MIN_ZERO_COPY_BYTES and peer.buffers.admit_zero_copy():
        zero_copy = is_zero_copy(hosted.members, message.parts)
        # Values used in place would count against the memory limit twice: as shared memory and as a gradient. Mark them
        # so that they count once. The ids are always copied, so they are not marked. If the accumulator copies the
        # values after all, `memory` is deleted when this function returns, and that removes the mark.
        if zero_copy:
            peer.buffers.mark_zero_copy(buffer, num_gradient_bytes(hosted.members, message.parts, ids=False))
    metrics = None if message.metrics is None else check_metrics(message.metrics)
    options = ApplyOptions(
        message.local_step,
        worker,
        message.sequence,
        message.weight,
        zero_copy,
        message.timeout,
        None,
        message.position,
        metrics,
        message.batch,
    )
    core: AccumulatorCore = hosted.core
    # On the fast path there is nothing to wait for, so it validates and applies in one call.
    is_plain = (
        hosted.is_plain
        and (message.buffer is not None or server.budget.max_bytes is None)
        and (worker is None or peer.session.has_joined(hosted, worker))
    )
    if is_plain and len(message.parts) == 1:
        part = message.parts[0]
        num_rows, row_shape = part.num_rows, part.shape
        if num_rows is not None and row_shape is not None and len(row_shape) < MAX_DIMENSIONS:
            receipt = core.apply_packed(handle, memory, num_rows, row_shape, options)
            if receipt is not None:
                return receipt
    arrays = arrays_of(memory, hosted.members, message.parts)
    if is_plain and len(message.parts) > 1 and len(arrays) == 2 * len(message.parts):
        receipt = core.apply_plain(handle, list(zip(arrays[::2], arrays[1::2], strict=True)), options)
        if receipt is not None:
            return receipt
    gradients = _gradients(hosted, arrays, message.parts)
    deadline = deadline or Deadline(message.timeout)
    if message.buffer is None:
        server.budget.wait(peer, hosted, handle, memory.nbytes, deadline, options)
    if worker is not None:
        peer.session.join(hosted, worker)
    if hosted.spec.options.on_full != "block":
        return core.apply(handle, gradients, options)
    return wait_while_connected(peer.channel, deadline, lambda part: core.apply(handle, gradients, options, part))


def _read(server: ServerContext, peer: Peer, buffer: int) -> NDArray[np.uint8] | None:
    """Return a buffer's memory, or None if the buffer was reclaimed, for example to stay within the memory limit."""
    budget = server.budget
    if budget.max_bytes is not None and not budget.has(peer.buffers.kept_bytes(buffer)):
        # The client is reusing this buffer, so it skipped the memory check in `handle_allocate`. There is no room to
        # copy the gradient out of the buffer. Reclaim all of the client's reusable buffers, including this one.
        peer.buffers.recall()
    return peer.buffers.read(buffer)


def _gradients(
    hosted: HostedAccumulator, views: list[Any], parts: tuple[m.Part, ...]
) -> list[CheckedSparse | CheckedDense]:
    """Return the gradient of each member, validated as `apply_grad` does within one process."""
    arrays = iter(views)
    gradients: list[CheckedSparse | CheckedDense] = []
    gradient: CheckedSparse | CheckedDense
    for name, spec, part in zip(hosted.names, hosted.members, parts, strict=True):
        where = where_of(name)
        if isinstance(spec, SparseSpec):
            if part.shape is None:
                gradient = empty_sparse(spec)
            else:
                gradient, _ = check_sparse(spec, where, next(arrays), next(arrays))
        elif part.shape is None:
            gradient = CheckedDense(None)
        else:
            gradient = check_dense(spec, where, next(arrays))
        if gradient.shape_error is not None:  # A working client raises this itself, and sends nothing.
            raise InvalidArgumentError(gradient.shape_error)
        gradients.append(gradient)
    return gradients
