"""All private Ray APIs that this package uses.

A new Ray release may remove any of them. Each is looked up on use, so a missing name affects only the feature that
needs it. An optional feature then logs a warning, and a required feature raises `ImportError`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import pkgutil
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

_logger = logging.getLogger("gradquorum")
_warned: set[str] = set()
_AUTH_MODE = "RAY_AUTH_MODE"
_UNSAFE_SHUTDOWN = "ray.shutdown may end the process while calls are pending"


def _missing(name: str, needed_by: str) -> ImportError:
    import ray

    return ImportError(
        f"{needed_by}: Ray {ray.__version__} does not have {name}; upgrade gradquorum from a clone, or install an "
        "earlier version of Ray"
    )


def _required(path: str, needed_by: str) -> Any:
    """Return the object at a path of the form ``module:attribute``. Raise `ImportError` if it is missing."""
    try:
        return pkgutil.resolve_name(path)
    except (ImportError, AttributeError):
        raise _missing(path.replace(":", "."), needed_by) from None


def _optional(path: str, consequence: str) -> Any:
    """Return the object at `path`. If it is missing, log `consequence` once and return None."""
    try:
        return _required(path, consequence)
    except ImportError as error:
        if path not in _warned:
            _warned.add(path)
            _logger.warning("%s", error)
        return None


def implicit_resources() -> dict[str, float]:
    """Return a request for a tiny amount of a resource that every node has and no other program needs.

    Ray ignores the scheduling strategy of an actor that requests no resources.
    """
    prefix = _optional("ray._raylet:IMPLICIT_RESOURCE_PREFIX", "actors are placed on random nodes")
    if prefix is None:
        return {}
    return {f"{prefix}gradquorum": 1e-4}


def without_init(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return a Ray function without its auto-init wrapper, which would call `ray.init` if Ray is not connected."""
    return getattr(function, "__wrapped__", function)


def actor_id(actor: Any) -> str | None:
    """Return an actor's id, or None if `actor` is None.

    An actor keeps its id when Ray restarts it. A new actor with the same name gets a different id.
    """
    if actor is None:
        return None
    try:
        return str(actor._actor_id.hex())
    except AttributeError:
        raise _missing("ActorHandle._actor_id", "target='ray'") from None


def may_be_running(actor: Any) -> bool:
    """Return False if an actor is known not to be running. Ray's public API for this requires the dashboard."""
    describe = _optional("ray._private.state:actors", "shards that were never placed are not removed")
    return describe is None or describe(actor_id(actor)).get("State") == "ALIVE"


def held_unpickling_lock() -> Any:
    """Return Ray's unpickling lock, or None if this thread does not hold that lock."""
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        return None
    lock = _optional(
        "ray._private.worker:global_worker.function_actor_manager.lock", "a handle that a task returns may hang ray.get"
    )
    if hasattr(lock, "_is_owned") and lock._is_owned():
        return lock
    return None


def wrap_disconnect(wrapper: Callable[[Callable[[], None]], None]) -> bool:
    """Make `ray.shutdown` call `wrapper(disconnect)` instead of its own `disconnect`. Return whether that worked."""
    disconnect = _optional("ray._private.worker:disconnect", _UNSAFE_SHUTDOWN)
    if disconnect is None:
        return False

    def wrapped(*arguments: object, **options: object) -> None:
        wrapper(lambda: disconnect(*arguments, **options))

    vars(sys.modules["ray._private.worker"])["disconnect"] = wrapped
    return True


def hide_core_worker() -> None:
    """Hide Ray's native client (its "core worker") from the driver's other threads, before Ray destroys the client.

    Those threads then get `AttributeError`, as they would after a shutdown, instead of crashing the process.
    """
    import ray

    worker = _optional("ray._private.worker:global_worker", _UNSAFE_SHUTDOWN)
    if hasattr(worker, "core_worker") and worker.mode == ray.SCRIPT_MODE:
        worker.core_worker = _Hidden(worker.core_worker)


class _Hidden:
    """A proxy for the core worker. Only the thread that created the proxy and Ray's native threads may use it.

    The native threads are safe, because Ray stops them itself.
    """

    def __init__(self, core_worker: object) -> None:
        self._core_worker = core_worker
        self._owner = threading.current_thread()

    def __getattr__(self, name: str) -> object:
        thread = threading.current_thread()
        if thread is self._owner or isinstance(thread, threading._DummyThread):
            return getattr(self._core_worker, name)
        raise AttributeError(f"{name}: Ray is being shut down")


@contextlib.contextmanager
def loopback_only() -> Iterator[None]:
    """Make the Ray nodes that this process starts use the loopback address.

    Setting ``RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0`` is not enough, because Ray read that variable at import.
    """
    was_enabled = _required("ray._private.ray_constants:ENABLE_RAY_CLUSTER", "local_cluster")
    constants: Any = sys.modules["ray._private.ray_constants"]
    try:
        constants.ENABLE_RAY_CLUSTER = False
        yield
    finally:
        constants.ENABLE_RAY_CLUSTER = was_enabled


@contextlib.contextmanager
def own_token() -> Iterator[None]:
    """Keep the authentication of a cluster inside the ``with`` block apart from that of earlier and later clusters.

    Ray caches the first token that it reads. Starting a cluster also turns authentication on for the whole process.
    """
    mode = os.environ.get(_AUTH_MODE)
    _reload_authentication()
    try:
        yield
    finally:
        if mode is None:
            os.environ.pop(_AUTH_MODE, None)
        _reload_authentication()


def _reload_authentication() -> None:
    """Make Ray read its authentication mode and token again."""
    consequence = "a later cluster may reject this process's token"
    loader = _optional("ray._raylet:AuthenticationTokenLoader", consequence)
    config = _optional("ray._raylet:Config", consequence)
    if loader is not None and config is not None:
        loader.instance().reset_cache()
        config.initialize("")


def started_address() -> str | None:
    """Return the address of the last cluster that ``ray start`` started or joined on this machine, if any."""
    find = _optional("ray._private.services:find_bootstrap_address", "only RAY_ADDRESS can name a cluster to join")
    return None if find is None else find(None)


def is_in_io_thread() -> bool:
    """Return whether this is the thread in which Ray delivers replies. This is always False outside Linux."""
    if not isinstance(threading.current_thread(), threading._DummyThread):
        return False  # A thread that Python has started may have inherited the I/O thread's name.
    try:
        return Path("/proc/thread-self/comm").read_bytes() == b"worker.io\n"
    except OSError:
        return False
