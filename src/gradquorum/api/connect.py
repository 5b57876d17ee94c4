"""Access to shared rounds: `connect` and `attach`."""

from __future__ import annotations

import os
from typing import Any

from gradquorum.api.accumulators import ConditionalAccumulator, SparseConditionalAccumulator
from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.targets.factory import attach_target, set_default

_KINDS: dict[str, type[AbstractAccumulator[Any]]] = {
    kind.__name__: kind for kind in (SparseConditionalAccumulator, ConditionalAccumulator, AccumulatorGroup)
}


def connect(address: str | os.PathLike[str] | None, authkey: bytes | None = None) -> None:
    """Make a server the default target of this process, and remember its key.

    Accumulators and groups made with `target=None` from now on live there. Of child processes, only forked ones inherit
    this.

    Args:
        address: path of the server's socket (`Server.address`); None or ``"local"`` makes this process the default
            again.
        authkey: the `authkey` of the server; None uses the key in the file beside the socket.

    Raises:
        InvalidArgumentError: the address is not a path, or the key is not a key.
        UnavailableError: there is no server, or it has another key. The default is unchanged.

    Threads:
        Any, but it is meant to be called once, before others start. Waits up to 30 s for the server.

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
            "address: expected that of a server; for rounds on Ray, pass target='ray' to each accumulator"
        )
    from gradquorum.targets.process.client.session import connect_to

    set_default(connect_to(address, authkey))


def attach(shared_name: str, target: Any = None) -> Any:
    """Return a new handle on an existing round, whatever its spec.

    Args:
        shared_name: the name of the round.
        target: where it lives, as for the classes; None for the default target.

    Returns:
        A `SparseConditionalAccumulator`, `ConditionalAccumulator` or `AccumulatorGroup`.

    Raises:
        InvalidArgumentError: there is no round with that name, or it was made by a class of the user's own.
        UnavailableError: there is no server.
        ClosedError: the server is closing.

    Example:
        >>> import gradquorum as gq
        >>> with gq.Server() as server:
        ...     acc = server.accumulator("float32", (5, 1), "emb")
        ...     gq.attach("emb", server.address).dtype
        dtype('float32')
    """
    if not isinstance(shared_name, str):
        raise InvalidArgumentError(f"shared_name: expected a string, got {shared_name!r}")
    opened, spec = attach_target(shared_name, target)
    kind = _KINDS.get(spec.kind)
    if kind is None:
        opened.close(False)
        raise InvalidArgumentError(
            f"shared_name {shared_name!r}: the round was made by {spec.kind}, a class of your own; call its constructor"
        )
    return kind._attached(spec, shared_name, shared_name, opened)
