"""Moves accumulator handles to other processes, by pickling or by fork.

State on a server or on Ray is never copied to the other process. Instead, that process opens its own connection, and
finds the accumulator by its `shared_name`.
"""

from __future__ import annotations

import functools
import sys
import weakref
from typing import Any, NoReturn, Protocol, Self, cast

from gradquorum.core.errors import GradQuorumError
from gradquorum.core.inputs.specs import AccumulatorSpec
from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.reducers import register_reducer
from gradquorum.targets.factory import open_shared
from gradquorum.targets.interface import AbstractClient
from gradquorum.targets.pending import PendingClient


class Handle(Protocol):
    """The attributes that this module needs from a handle."""

    _spec: AccumulatorSpec
    _name: str
    _client: AbstractClient

    @classmethod
    def _attached(cls, spec: AccumulatorSpec, shared_name: str | None, name: str, client: AbstractClient) -> Self: ...


# Fork

_inheritable: weakref.WeakValueDictionary[int, Handle] = weakref.WeakValueDictionary()
"""The handles to accumulators on servers, keyed by `id(handle)`."""


def reattach_after_fork(handle: Handle) -> None:
    """Make a forked child reconnect when it first uses the handle. This is a no-op unless the target is a server."""
    if handle._client.is_inheritable:
        _inheritable[id(handle)] = handle
        register_reducer(type(handle), _reduce_for_multiprocessing)


def _after_fork() -> None:
    for handle in list(_inheritable.values()):
        address, shared_name = handle._client.address, handle._client.shared_name
        reopen = functools.partial(open_shared, address, shared_name, handle._spec, create=False)
        handle._client = cast(AbstractClient, PendingClient(reopen, address, shared_name, inherited=handle._client))


at_fork(after_in_child=_after_fork)


# Pickling


def reattach_arguments(handle: Handle) -> tuple[object, ...]:
    """Return the arguments with which `reattach` recreates the handle.

    Raises:
        TypeError: the accumulator's state is stored in this process, so no other process can reach it.
    """
    address = handle._client.address
    if address is None:
        raise TypeError(
            f"a local {type(handle).__name__} cannot be pickled; to share it with other processes, create it with "
            "target= set to the address of a gradquorum.Server, or to 'ray'"
        )
    authkey = _authkey_for_spawn(address) if isinstance(address, str) else None
    return type(handle), handle._spec, handle._client.shared_name, handle._name, address, authkey


def reattach(
    kind: type[Handle], spec: AccumulatorSpec, shared_name: str, name: str, address: object, authkey: bytes | None
) -> Handle:
    """Unpickle a handle by attaching to its accumulator. Do not reorder the arguments: stored pickles would break.

    Raises:
        ClosedError: the accumulator has been closed, or is no longer on this server.
        InvalidArgumentError: `shared_name` now belongs to an accumulator with a different configuration (`spec`).
        UnavailableError: no server is running at the address.
    """
    if authkey is not None:
        from gradquorum.targets.server.protocol.keys import remember_key

        remember_key(str(address), authkey)
    client = open_shared(address, shared_name, spec, create=False)
    return kind._attached(spec, shared_name, name, client)


def _reattach_or_fail_later(
    kind: type[Handle], spec: AccumulatorSpec, shared_name: str, name: str, address: object, authkey: bytes | None
) -> Handle:
    try:
        return reattach(kind, spec, shared_name, name, address, authkey)
    except GradQuorumError as error:
        register_reducer(kind, _reduce_for_multiprocessing)  # The task may return the handle.
        failed = PendingClient(functools.partial(_raise, error), address, shared_name)
        return kind._attached(spec, shared_name, name, cast(AbstractClient, failed))


def _raise(error: GradQuorumError) -> NoReturn:
    raise error


def _reduce_for_multiprocessing(handle: Handle) -> tuple[Any, ...]:
    """Return a pickle that never raises when it is loaded, but gives an object that raises when it is used.

    A pool unpickles a task outside the task's error handling. An error there kills the worker, and the pool hangs.
    """
    return _reattach_or_fail_later, handle.__reduce__()[1]


def _authkey_for_spawn(address: str) -> bytes | None:
    """Return the authentication key that the user gave for a server, if `multiprocessing` is spawning a child now.

    All other pickles omit the key, because they may be stored or sent anywhere.
    """
    context = sys.modules.get("multiprocessing.context")
    if context is None or context.get_spawning_popen() is None or address == "ray":
        return None
    from gradquorum.targets.server.protocol.keys import known_key

    return known_key(address)
