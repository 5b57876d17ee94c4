"""A stand-in for the target of an unpickled handle, which reports any failure to attach at the handle's first use."""

from __future__ import annotations

import concurrent.futures
from typing import Any

from gradquorum.core.errors import ClosedError
from gradquorum.targets.interface import AbstractTarget


@AbstractTarget.register
class PendingTarget:
    """A proxy for a target that is still attaching. Each use waits for the target, and raises if attaching failed."""

    is_inheritable = False
    """Whether a forked child can reconnect.

    This is read during unpickling, so it must not go through `__getattr__`, which would wait with Ray's lock held.
    """

    num_workers_found = 0
    """This is also read during unpickling. Only a restarted chief needs the number, and it opens its own handle."""

    def __init__(self, attached: concurrent.futures.Future[AbstractTarget], address: Any, shared_name: str) -> None:
        self._attached = attached
        self.address = address
        self.shared_name = shared_name

    def __getattr__(self, name: str) -> Any:
        return getattr(self._attached.result(), name)

    def close(self, for_all: bool) -> int:
        return 0 if self._attached.exception() else self._attached.result().close(for_all)

    @property
    def closed(self) -> bool:
        error = self._attached.exception()
        return self._attached.result().closed if error is None else isinstance(error, ClosedError)
