"""What the server does for each request.

Nothing that a client says is trusted: sizes are compared with memory that the server made, ids are copied before they
are checked, and values, which may change at any moment, are only added.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.checkpoint.header import check_worker_can_be_saved
from gradquorum.core.dtypes import round_weight
from gradquorum.core.errors import DeadlineExceededError
from gradquorum.core.host.host import RoundHost
from gradquorum.core.inputs.specs import MAX_DIMS, SparseSpec
from gradquorum.core.inputs.validation import (
    CheckedDense,
    CheckedSparse,
    check_dense,
    check_sparse,
    empty_sparse,
    plain_sparse,
)
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.targets.codec import from_text, from_worker, pack_receipt, to_text
from gradquorum.targets.process.client.overviews import to_overviews
from gradquorum.targets.process.protocol import messages as m
from gradquorum.targets.process.protocol.channel import HEARTBEAT_SECONDS, BrokenChannel
from gradquorum.targets.process.protocol.control import from_control
from gradquorum.targets.process.protocol.layout import (
    LEND_FROM_BYTES,
    arrays_of,
    is_lent,
    late_error_of,
    num_gradient_bytes,
)
from gradquorum.targets.process.protocol.specs import from_spec, to_spec
from gradquorum.targets.process.protocol.state import pack, unpack
from gradquorum.targets.process.server.registry import HostedRound

if TYPE_CHECKING:
    from gradquorum.targets.process.server.connection import Link


class _Slice(Deadline):
    """A deadline that comes early, so that a waiting thread can look after its connection, and tells the real one."""

    __slots__ = ("_link",)

    def __init__(self, whole: Deadline, link: Link) -> None:
        super().__init__(whole.timeout)
        self.at = min(whole.at, monotonic() + HEARTBEAT_SECONDS)
        self._link = link

    def check(self) -> None:
        if self._link.channel.at_end:
            raise BrokenChannel("the client has given up")


def _in_slices(link: Link, deadline: Deadline, call: Callable[[Deadline], Any]) -> Any:
    """Make a call that waits, and end it when the client is gone."""
    while True:
        part = _Slice(deadline, link)
        try:
            return call(part)
        except DeadlineExceededError:
            if deadline.passed:
                raise
        part.check()


# Handles


def _open(link: Link, message: m.Open) -> m.Opened:
    spec = None if message.spec is None else from_spec(message.spec)
    hosted, handle = link.server.rounds.open(from_text(message.shared_name), spec, create=message.create)
    number = link.opened = link.session.add(hosted, handle)
    found = to_spec(hosted.spec) if spec is None else None
    return m.Opened(number, to_text(hosted.host.engine_name), found, hosted.round.num_workers)


def _close(link: Link, message: m.Close) -> m.Result:
    hosted, handle = link.session.get(message.handle)
    return m.Result(link.server.rounds.close(hosted, handle, for_all=message.for_all))


def _release(link: Link, message: m.Release) -> None:
    for number in message.handles:
        link.session.release(number)


# Applies


def _lend(link: Link, message: m.Lend) -> tuple[m.Lent, int]:
    hosted, handle = link.session.get(message.handle)
    link.blocks.drop(message.spare)
    m.check(message.num_bytes > 0, "expected a block of at least one byte")
    # A small gradient will be copied, and for that moment is there twice.
    needed = message.num_bytes if message.num_bytes >= LEND_FROM_BYTES else 2 * message.num_bytes
    deadline = Deadline(message.timeout)
    worker = None if message.worker is None else _worker(hosted, message.worker)
    options = ApplyOptions(message.local_step, worker, message.sequence)
    link.server.budget.wait(link, hosted, handle, needed, deadline, options)
    mapping, descriptor = link.server.memory.make(message.num_bytes)
    link.deadline = deadline
    return m.Lent(link.blocks.add(mapping), message.num_bytes, link.blocks.freed(), link.blocks.reclaimed()), descriptor


def _apply(link: Link, message: m.Apply) -> m.Judged | m.Reclaimed:
    receipt = _judge(link, message)  # what it read has died by now, unless it is lent
    if receipt is None:
        return m.Reclaimed(link.blocks.reclaimed())
    if link.server.budget.waiting:  # others need the memory: the client is not to keep it
        link.blocks.reclaim()
    return m.Judged(*pack_receipt(receipt), link.blocks.freed(), link.blocks.reclaimed())


def _judge(link: Link, message: m.Apply) -> ApplyReceipt | None:
    """Judge a gradient; None if its block has been reclaimed meanwhile."""
    deadline, link.deadline = link.deadline, None
    # First: the client hears that a block is free again only if it has been read.
    memory = np.frombuffer(message.inline or b"", np.uint8) if message.block is None else _read(link, message.block)
    if memory is None:
        return None
    hosted, handle = link.session.get(message.handle)
    worker: Worker | None = None
    if message.worker is not None:
        worker = _worker(hosted, message.worker)
    else:
        m.check(not hosted.needs_worker, "expected a worker")
        m.check(message.sequence is None, "expected a worker beside the sequence")
    for dtype in hosted.weight_dtypes:
        rounded = round_weight(message.weight, dtype)
        m.check(math.isfinite(rounded) and rounded > 0, "expected a finite weight above 0")
    lend = False
    if message.block is not None and len(memory) >= LEND_FROM_BYTES and link.blocks.admit_loan():
        lend = is_lent(hosted.members, message.parts)
        if lend:  # but for the ids; what is copied after all is read no longer than that takes
            link.blocks.mark_lent(message.block, num_gradient_bytes(hosted.members, message.parts, ids=False))
    options = ApplyOptions(message.local_step, worker, message.sequence, message.weight, lend, message.timeout)
    if (
        hosted.is_plain
        and (message.block is not None or link.server.budget.max_bytes is None)
        and (worker is None or link.session.has_joined(hosted, worker))
        and len(message.parts) == 1
    ):  # there is nothing to wait for: check and apply in one go
        part = message.parts[0]
        is_sound = part.shape is not None and len(part.shape) < MAX_DIMS and part.late_error is None
        if is_sound and part.num_rows is not None:
            plain: ApplyReceipt | None = hosted.host.apply_plain(handle, memory, part.num_rows, options, part.shape)
            if plain is not None:
                return plain
    arrays = arrays_of(memory, hosted.members, message.parts)
    gradients = _gradients(hosted, arrays, message.parts)
    deadline = deadline or Deadline(message.timeout)
    if message.block is None:
        link.server.budget.wait(link, hosted, handle, memory.nbytes, deadline, options)
    if worker is not None:
        link.session.join(hosted, worker)
    host: RoundHost = hosted.host
    if hosted.spec.options.on_full != "block":
        return host.apply(handle, gradients, options)
    receipt: ApplyReceipt = _in_slices(link, deadline, lambda part: host.apply(handle, gradients, options, part))
    return receipt


def _read(link: Link, block: int) -> NDArray[np.uint8] | None:
    """Return the memory of a block, or None if there is no room any more for a copy of what is in it."""
    room = link.server.budget
    if room.max_bytes is not None and not room.has(link.blocks.kept_bytes(block)):
        link.blocks.recall()  # one that it has asked for since then stays: room was found for that
    return link.blocks.read(block)


def _worker(hosted: HostedRound, identity: bytes) -> Worker:
    """Return a worker's identity; one that no checkpoint can hold is refused where there will be some."""
    worker = from_worker(identity)
    if hosted.file is not None:
        check_worker_can_be_saved(worker)
    return worker


def _gradients(hosted: HostedRound, views: list[Any], parts: tuple[m.Part, ...]) -> list[CheckedSparse | CheckedDense]:
    """Return a gradient, checked as if it had been offered in this process."""
    arrays = iter(views)
    gradients: list[CheckedSparse | CheckedDense] = []
    gradient: CheckedSparse | CheckedDense
    for name, spec, part in zip(hosted.names, hosted.members, parts, strict=True):
        where = f"{name}: " if name else ""
        late = late_error_of(part)
        if isinstance(spec, SparseSpec):
            if part.shape is None or late is not None:
                gradient = empty_sparse(spec)._replace(row_shape=part.shape, late_error=late)
            else:
                gradient = _sparse(spec, where, next(arrays), next(arrays))
        elif part.shape is None:
            gradient = CheckedDense(None)
        elif late is not None:
            gradient = CheckedDense(np.broadcast_to(spec.dtype.type(0), part.shape), False, late)
        else:
            gradient = check_dense(spec, where, next(arrays))
        gradients.append(gradient)
    return gradients


def _sparse(spec: SparseSpec, where: str, indices: Any, values: Any) -> CheckedSparse:
    """Check a sparse gradient. The client has done so; an honest one goes the short way."""
    ids = indices.copy()  # from here on the client cannot change them
    return plain_sparse(spec, ids, values) or check_sparse(spec, where, ids, values)[0]


# Takes


def _take(link: Link, message: m.Take) -> Any:
    hosted, handle = link.session.get(message.handle)
    m.check(message.num_required > 0, "num_required must be positive")
    m.check(not (message.exact and hosted.spec.options.compact), "exact=True: expected compact=False, got True")
    return link.take.take(hosted, handle, message)


def _cancel(link: Link, message: m.Cancel) -> None:
    """Do nothing: the take has been answered already."""


def _acknowledge(link: Link, message: m.Acknowledge) -> None:
    link.take.acknowledge()
    if message.reply:
        try:
            link.hand_over(m.Result(0))
        except BrokenChannel:
            link.take.give_back()  # the client's take has not returned, and never will
            raise
    if message.final:
        link.take.forget()


def _retract(link: Link, message: m.Retract) -> None:
    link.take.retract(message.number)


# Everything else


def _control(link: Link, message: m.Control) -> m.Result:
    hosted, handle = link.session.get(message.handle)
    operation = from_control(message, lambda worker: _worker(hosted, worker))
    return m.Result(operation.run(hosted.round, handle))


def _join(link: Link, message: m.Join) -> m.Result:
    hosted, handle = link.session.get(message.handle)
    worker = _worker(hosted, message.worker)
    hosted.round.num_accumulated(handle)  # raises when the handle is closed
    is_elsewhere = link.session.join(hosted, worker)
    hosted.round.join(handle, worker)
    return m.Result(is_elsewhere)


def _leave(link: Link, message: m.Leave) -> m.Result:
    hosted, _ = link.session.get(message.handle)
    link.session.leave(hosted, _worker(hosted, message.worker))
    return m.Result(None)


def _get_state(link: Link, message: m.GetState) -> tuple[m.State, int]:
    hosted, handle = link.session.get(message.handle)
    return pack(hosted.host.state(handle))


def _wait_published(link: Link, message: m.WaitPublished) -> m.Result:
    hosted, handle = link.session.get(message.handle)
    wait = hosted.round.publication.wait
    return m.Result(_in_slices(link, Deadline(message.timeout), lambda part: wait(handle, message.step, part)))


def _load_state(link: Link, message: m.LoadState) -> m.Result | m.Reclaimed:
    link.deadline = None
    hosted, handle = link.session.get(message.handle)
    memory = link.blocks.take_back(message.block)
    if memory is None:
        return m.Reclaimed(link.blocks.reclaimed())
    state = unpack(memory, message.table_bytes)
    hosted.host.load_state(handle, state)
    return m.Result(0)


def _look(link: Link, message: m.Look) -> m.Overviews:
    return to_overviews(link.server.rounds.all())


HANDLERS: dict[type, Callable[[Any, Any], Any]] = {
    m.Open: _open,
    m.Close: _close,
    m.Release: _release,
    m.Lend: _lend,
    m.Apply: _apply,
    m.Take: _take,
    m.Cancel: _cancel,
    m.Acknowledge: _acknowledge,
    m.Retract: _retract,
    m.Control: _control,
    m.Join: _join,
    m.Leave: _leave,
    m.WaitPublished: _wait_published,
    m.GetState: _get_state,
    m.LoadState: _load_state,
    m.GetOverviews: _look,
}
"""A reply, a reply and a descriptor that follows it, or None. A second Hello has no answer: it ends the connection."""
