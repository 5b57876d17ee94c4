"""Access to shared accumulators: `connect` and `attach`."""

from __future__ import annotations

import os
from typing import Any

from gradquorum.api.accumulators import ConditionalAccumulator, SparseConditionalAccumulator
from gradquorum.api.argument_types import TargetLike
from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.groups import AccumulatorGroup
from gradquorum.api.waiting import wait_until_found
from gradquorum.core.errors import (
    AuthenticationError,
    ClosedError,
    GradQuorumError,
    InvalidArgumentError,
    NoSuchNameError,
    UnavailableError,
)
from gradquorum.core.inputs.arguments import check_name
from gradquorum.targets.factory import attach_client, set_default

_KINDS: dict[str, type[AbstractAccumulator[Any]]] = {
    kind.__name__: kind for kind in (SparseConditionalAccumulator, ConditionalAccumulator, AccumulatorGroup)
}


def connect(
    address: str | os.PathLike[str] | None, authkey: bytes | None = None, *, timeout: float | None = None
) -> None:
    """Make a server the default target of this process, and remember its authentication key.

    From now on, accumulators and groups with `target=None` are created on that server. Forked children inherit this
    setting; other child processes do not.

    Args:
        address: the path of the server's socket (`Server.address`). Pass None or ``"local"`` to undo an earlier
            `connect`, so that new accumulators are stored in this process again.
        authkey: the server's `authkey`. If None, the key is read from the file that the server wrote next to its
            socket.
        timeout: the maximum wait in seconds for the server to start, as for `attach`. None does not wait.

    Raises:
        InvalidArgumentError: `address` is not a path, or `authkey` is invalid.
        UnavailableError: no server is running at `address`, or the key is wrong. The default target is unchanged.
        DeadlineExceededError: the server was still missing after `timeout`.
        GradQuorumError: the server runs another release of gradquorum. This ends any wait at once.

    Threads:
        Call this function once, from any thread, before other threads start.

    Example:
        >>> import gradquorum as gq
        >>> with gq.Server() as server:
        ...     gq.connect(server.address)
        ...     acc = gq.SparseConditionalAccumulator("float32", (5, 1), shared_name="emb")
        ...     gq.connect("local")
        ...     acc.apply_grad([3], [[1.0]])
        ApplyReceipt(ACCEPTED, step=0, num_accumulated=1)
    """
    if address is None or (isinstance(address, str) and address == "local"):
        set_default(None)
        return
    if isinstance(address, str) and address == "ray":
        raise InvalidArgumentError(
            "address: expected the address of a server; to use Ray, pass target='ray' to each accumulator"
        )
    from gradquorum.targets.server.client.session import connect_to

    set_default(wait_until_found("connect", lambda: connect_to(address, authkey), timeout, _describe_missing))


def attach(shared_name: str, target: TargetLike | None = None, *, timeout: float | None = None) -> Any:
    """Open an existing accumulator or group by name. You need not repeat its dtype, shape and options.

    Args:
        shared_name: the `shared_name` with which the accumulator or group was created.
        target: its location, as for `SparseConditionalAccumulator`. None means the server that was passed to `connect`,
            if any, and otherwise this process.
        timeout: the maximum wait in seconds for the server and for the name. None does not wait, and ``math.inf`` waits
            indefinitely. A server or cluster that exists but does not answer can make the wait longer.

    Returns:
        A `SparseConditionalAccumulator`, `ConditionalAccumulator` or `AccumulatorGroup`. The return type is `Any`
        because the class is known only at run time.

    Raises:
        InvalidArgumentError: no accumulator has that name, or it was created by a user-defined subclass.
        UnavailableError: no server is running at the address, or the key is wrong. A wrong key ends any wait at once.
        ClosedError: the server is closing.
        DeadlineExceededError: the server or the name was still missing after `timeout`.
        GradQuorumError: the accumulator is in another release of gradquorum. This ends any wait at once.

    Example:
        >>> import gradquorum as gq
        >>> with gq.Server() as server:
        ...     acc = server.accumulator("float32", (5, 1), "emb")
        ...     gq.attach("emb", server.address).dtype
        dtype('float32')
    """
    check_name("shared_name", shared_name)
    opened, spec = wait_until_found("attach", lambda: attach_client(shared_name, target), timeout, _describe_missing)
    kind = _KINDS.get(spec.kind)
    if kind is None:
        opened.close(False)
        raise InvalidArgumentError(
            f"shared_name {shared_name!r}: the accumulator was created by the user-defined class {spec.kind}; call "
            "that class's constructor instead"
        )
    return kind._attached(spec, shared_name, shared_name, opened)


def _describe_missing(error: GradQuorumError) -> str | None:
    """Return what a call is still waiting for, or None if waiting cannot cure the error."""
    if isinstance(error, NoSuchNameError):
        return "the name is"
    is_down = isinstance(error, (UnavailableError, ClosedError)) and not isinstance(error, AuthenticationError)
    return "the server is" if is_down else None
