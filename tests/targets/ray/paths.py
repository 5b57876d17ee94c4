"""Make the calls of a test take one path: direct connections, or Ray's calls.

Left alone, a handle connects in the background after a few calls, so a short test would mostly use Ray's calls.
"""

import contextlib
import functools
import inspect

from gradquorum.core.system.clock import monotonic
from gradquorum.targets.ray.client import session
from gradquorum.targets.ray.direct import handle
from gradquorum.targets.ray.options import Target


def connect_at_once(replace=setattr):
    """Make each call of this process wait for a direct connection, if none is idle.

    This is safe in a coordinator's event loop, because a shard answers without asking the coordinator.
    """
    take = inspect.unwrap(handle._Pool.take)

    def connect(pool):
        if monotonic() >= pool._connect_at and len(pool._open) < handle._MAX_CONNECTIONS:
            pool._connect()

    @functools.wraps(take)
    def take_or_connect(pool):
        connection = take(pool)
        while connection is None and pool._idle:
            connection = take(pool)
        return connection

    replace(handle._Pool, "_miss", connect)
    replace(handle._Pool, "take", take_or_connect)


def _arrive(target):
    connect_at_once()
    return target


class _Connecting:
    """Arrives in a coordinator as `target`, and calls `connect_at_once` there. That happens again after a restart."""

    def __init__(self, target):
        self._target, self.num_shards = target, target.num_shards  # The pool of actors reads the number.

    def __reduce__(self):
        return _arrive, (self._target,)


@contextlib.contextmanager
def only(*, direct):
    """Send the calls of this process, and of the coordinators that it creates, directly or else through Ray."""
    import pytest

    make = session.make_coordinator
    with pytest.MonkeyPatch.context() as patch:
        if direct:
            connect_at_once(patch.setattr)
            patch.setattr(session, "make_coordinator", lambda name, spec, target: make(name, spec, _Connecting(target)))
        else:
            patch.setitem(Target.__init__.__kwdefaults__, "direct", False)
        yield
