"""The server's request handlers, one for each message type. The handlers for gradients are in `apply.py`.

`Connection` calls the handlers through `HANDLERS`, and `protocol/messages.py` says what each request means.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arrays import MAX_INT64
from gradquorum.core.rounds.pacing import wait_for
from gradquorum.core.rounds.quorum import LiveQuorum
from gradquorum.core.system.clock import Deadline
from gradquorum.core.values.text import from_text, to_text
from gradquorum.targets.channel import BrokenChannel
from gradquorum.targets.server.protocol import messages as m
from gradquorum.targets.server.protocol.codec import from_spec, to_overviews, to_spec
from gradquorum.targets.server.protocol.control import from_control
from gradquorum.targets.server.protocol.state import pack, unpack
from gradquorum.targets.server.service.apply import handle_allocate, handle_apply
from gradquorum.targets.server.service.context import ServerContext
from gradquorum.targets.server.service.peer import Peer
from gradquorum.targets.server.service.waits import wait_for_step, wait_while_connected

# Handles


def _open(server: ServerContext, peer: Peer, message: m.Open) -> m.Opened:
    spec = None if message.spec is None else from_spec(message.spec)
    hosted, handle = server.registry.open(from_text(message.shared_name), spec, create=message.create)
    if len(hosted.members) > m.MAX_MEMBERS:  # Only the server's own process can create such a group.
        server.registry.close(hosted, handle)
        raise InvalidArgumentError(
            f"members: expected at most {m.MAX_MEMBERS} in a group that other processes use, but "
            f"{hosted.shared_name!r} has {len(hosted.members)}; use several groups"
        )
    number = peer.opened = peer.session.add(hosted, handle)
    found = to_spec(hosted.spec) if spec is None else None
    return m.Opened(number, to_text(hosted.core.engine_name), found, hosted.state.num_workers)


def _close(server: ServerContext, peer: Peer, message: m.Close) -> m.Result:
    hosted, handle = peer.session.get(message.handle)
    return m.Result(server.registry.close(hosted, handle, for_all=message.for_all))


def _release(server: ServerContext, peer: Peer, message: m.Release) -> None:
    for number in message.handles:
        peer.session.release(number)


# Takes


def _take(server: ServerContext, peer: Peer, message: m.Take) -> Any:
    hosted, handle = peer.session.get(message.handle)
    if isinstance(message.num_required, LiveQuorum):
        m.check(message.num_required.spare >= 0, "the number of spare gradients must not be negative")
        m.check(message.num_required.fixed is None or message.num_required.fixed > 0, "num_required must be positive")
        m.check(0 <= (message.num_required.batches or 0) <= MAX_INT64, "batches must be a count")
    else:
        m.check(message.num_required > 0, "num_required must be positive")
    m.check(not (message.exact and hosted.spec.options.compact), "exact=True requires compact=False")
    return peer.take.take(hosted, handle, message)


def _cancel(server: ServerContext, peer: Peer, message: m.Cancel) -> None:
    """Ignore a `Cancel` that arrives too late. While a take waits, `_take` itself reads any `Cancel`."""


def _acknowledge(server: ServerContext, peer: Peer, message: m.Acknowledge) -> None:
    peer.take.acknowledge()
    if message.reply:
        try:
            peer.send_and_confirm(m.Result(0))
        except BrokenChannel:
            peer.take.roll_back()  # The client died before `take_grad` returned, so keep the gradients.
            raise
    if message.final:  # The client will not retract this take.
        peer.take.finalize()


def _retract(server: ServerContext, peer: Peer, message: m.Retract) -> None:
    peer.take.retract(message.number)


# Everything else


def _control(server: ServerContext, peer: Peer, message: m.Control) -> m.Result:
    hosted, handle = peer.session.get(message.handle)
    operation = from_control(message, hosted.read_worker)
    return m.Result(operation.run(hosted.state, handle))


def _join(server: ServerContext, peer: Peer, message: m.Join) -> m.Result:
    hosted, handle = peer.session.get(message.handle)
    worker = hosted.read_worker(message.worker)
    hosted.state.num_accumulated(handle)  # This raises if the handle is closed.
    is_elsewhere = peer.session.join(hosted, worker)  # Whether another client process also runs this worker.
    hosted.state.join(handle, worker)
    return m.Result(is_elsewhere)


def _leave(server: ServerContext, peer: Peer, message: m.Leave) -> m.Result:
    hosted, _ = peer.session.get(message.handle)
    peer.session.leave(hosted, hosted.read_worker(message.worker), message.finish)
    return m.Result(None)


def _get_state(server: ServerContext, peer: Peer, message: m.GetState) -> tuple[m.State, int]:
    hosted, handle = peer.session.get(message.handle)
    return pack(hosted.core.state_dict(handle))


def _wait_published(server: ServerContext, peer: Peer, message: m.WaitPublished) -> m.Result:
    """Wait until the process that runs the optimizer announces that a step's parameters are ready."""
    hosted, handle = peer.session.get(message.handle)
    if message.worker is not None:
        step_wait = wait_for(hosted.state, hosted.read_worker(message.worker), message.step, Deadline(message.timeout))
        return m.Result(wait_for_step(peer.channel, hosted.state, handle, step_wait))
    wait, step = hosted.state.publication.wait, message.step
    if step is None:
        raise InvalidArgumentError("message: expected a step or a worker")
    return m.Result(
        wait_while_connected(peer.channel, Deadline(message.timeout), lambda part: wait(handle, step, part))
    )


def _load_state(server: ServerContext, peer: Peer, message: m.LoadState) -> m.Result | m.Reclaimed:
    # The client has written the state to shared memory, which it may just have requested with `Allocate`.
    peer.deadline = None  # `Allocate` leaves its deadline here, but only `Apply` needs it.
    hosted, handle = peer.session.get(message.handle)
    memory = peer.buffers.take_back(message.buffer)
    if memory is None:  # The server has already freed this shared memory, so the client must send the state again.
        return m.Reclaimed(peer.buffers.reclaimed())
    state = unpack(memory, message.table_bytes)
    hosted.core.load_state(handle, state)
    return m.Result(0)


def _get_overviews(server: ServerContext, peer: Peer, message: m.GetOverviews) -> m.Overviews:
    return to_overviews(server.registry.status())


HANDLERS: dict[type, Callable[[ServerContext, Peer, Any], Any]] = {
    m.Open: _open,
    m.Close: _close,
    m.Release: _release,
    m.Allocate: handle_allocate,
    m.Apply: handle_apply,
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
    m.GetOverviews: _get_overviews,
}
"""The handler for each request type. A handler returns a reply, a tuple `(reply, file descriptor)`, or None."""
