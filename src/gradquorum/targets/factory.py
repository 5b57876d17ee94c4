"""Opens the accumulator that a `target=` argument refers to."""

from __future__ import annotations

import os
from typing import Any

from gradquorum.core.errors import InvalidArgumentError, show
from gradquorum.core.inputs.specs import AccumulatorSpec
from gradquorum.core.system.support import require_processes
from gradquorum.targets.interface import PRIVATE, AbstractClient, AbstractServer
from gradquorum.targets.local import attach_local, open_local

_default: str | None = None
"""The default for `target=None`: a server address, or None for this process."""


def set_default(address: str | None) -> None:
    """Set the server that `target=None` stands for. None selects this process."""
    global _default
    _default = address


def is_local(target: object) -> bool:
    """Return whether `target` refers to this process."""
    return _default is None if target is None else isinstance(target, str) and target == "local"


def open_client(spec: AccumulatorSpec, shared_name: str | None, target: object) -> AbstractClient:
    """Create an accumulator, or attach to the existing one with the same shared name.

    Args:
        spec: the accumulator's tensors and options.
        shared_name: the name by which other handles find it, or None for a private accumulator.
        target: None for the default, ``"local"``, a server or its address, ``"ray"``, or a `gradquorum.ray.Target`. It
            may also be a handle, which is returned unchanged.

    Raises:
        InvalidArgumentError: `target` is invalid, or the existing accumulator has a different spec.
        UnavailableError: there is no server at that address.
    """
    if isinstance(target, AbstractClient):
        return target
    if is_local(target):
        return open_local(spec, shared_name)
    opened: AbstractClient = open_shared(_default if target is None else target, shared_name, spec)
    return opened


def attach_client(shared_name: str, target: object) -> tuple[AbstractClient, AccumulatorSpec]:
    """Attach to an existing accumulator by its shared name, and return the handle and the spec.

    Raises:
        InvalidArgumentError: there is no such accumulator, or `target` is invalid.
    """
    if is_local(target):
        return attach_local(shared_name)
    opened = open_shared(_default if target is None else target, shared_name, None)
    return opened, opened.spec


def open_shared(target: object, shared_name: str | None, spec: AccumulatorSpec | None, *, create: bool = True) -> Any:
    """Create an accumulator on a server or on Ray, or attach to the existing one with the same shared name.

    If `spec` is None, attach to the existing accumulator whatever its spec. With ``create=False``, only attach, and
    raise `ClosedError` if the accumulator does not exist.
    """
    from gradquorum.targets.ray.options import Target

    if shared_name is None:
        shared_name = f"{PRIVATE}{os.urandom(16).hex()}"
    if isinstance(target, Target) or (isinstance(target, str) and target == "ray"):
        from gradquorum.targets.ray.client.client import open_on_ray

        return open_on_ray(target, shared_name, spec, create)
    if isinstance(target, os.PathLike):
        target = os.fspath(target)
    if isinstance(target, str) and os.path.dirname(target):
        require_processes(f"target={target!r}", "use threads and the local target")
        from gradquorum.targets.server.client.client import open_remote

        return open_remote(target, shared_name, spec, create)
    if isinstance(target, AbstractServer):
        return target._open(spec, shared_name)
    is_name = isinstance(target, str) and target
    hint = f" (for a socket in this folder, pass {os.path.join(os.curdir, str(target))!r})" if is_name else ""
    raise InvalidArgumentError(
        f"target: expected None, 'local', 'ray', a gradquorum.ray.Target or the address of a server, which is a path "
        f"that contains {os.sep!r}{hint}; got {show(target)}"
    )
