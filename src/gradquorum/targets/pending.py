"""A handle that opens its client when it is first used, and raises any failure there.

A forked child must not use an inherited handle on a server, because it would share the parent's connections. If the
server runs in the parent, the handle would even work on a forked copy of the server. Unpickling needs such a handle
too, where it must not wait or raise.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from gradquorum.core.errors import ClosedError, UnavailableError
from gradquorum.core.inputs.plain import PlainGradient
from gradquorum.core.inputs.validation import CheckedGradient
from gradquorum.core.rounds.records import ApplyOptions, Finish
from gradquorum.core.system.locks import new_rlock
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.targets.interface import AbstractClient

_CLOSED = "this handle has been closed; make a new accumulator or group to continue"


@AbstractClient.register
class PendingClient:
    """A proxy for the client that `open_client` returns. Only the members defined here work without that client.

    Guarded by ``_lock``: ``_client`` and ``_why_closed``.
    """

    num_workers_found = 0
    """Unpickling reads this, and must not wait. Only a restarted chief needs it, and that opens its own handle."""

    def __init__(
        self,
        open_client: Callable[[], AbstractClient],
        address: object,
        shared_name: str | None,
        *,
        inherited: AbstractClient | None = None,
    ) -> None:
        """Make the proxy. In a forked child, `inherited` is the parent's handle that it replaces."""
        self.address = address
        self.shared_name = shared_name
        self.is_inheritable = inherited is not None
        self._open_client = open_client
        self._lock = new_rlock()
        self._client: AbstractClient | None = None
        self._why_closed: str | None = None
        """The message for later calls, if the handle or its accumulator was closed before the first use."""
        if inherited is not None:
            self.engine_name = inherited.engine_name
        if isinstance(inherited, PendingClient):  # This process is a grandchild.
            self._why_closed = inherited._why_closed
            inherited = inherited._client or inherited._inherited
        self._inherited: AbstractClient | None = inherited
        """The child reads only its `closed` property, which needs no lock or I/O after a fork."""

    def _opened(self) -> AbstractClient:
        """Return the client, and open it on first use.

        Raises:
            ClosedError: this handle or its accumulator has been closed.
            UnavailableError: the server or the cluster is gone.
        """
        with self._lock:
            if self._client is None:
                if self._inherited is not None and self._inherited.closed:
                    self._why_closed = _CLOSED
                if self._why_closed is not None:
                    raise ClosedError(self._why_closed)
                try:
                    self._client = self._open_client()
                except ClosedError as error:
                    self._why_closed = str(error)  # Stay closed even if a new accumulator reuses the name.
                    raise
            return self._client

    def __getattr__(self, name: str) -> Any:
        return getattr(self._opened(), name)

    def apply(self, gradients: CheckedGradient, options: ApplyOptions) -> ApplyReceipt:
        return self._opened().apply(gradients, options)  # This is faster than `__getattr__`.

    def apply_plain(self, gradient: PlainGradient, options: ApplyOptions) -> ApplyReceipt | None:
        return None if self._client is None else self._client.apply_plain(gradient, options)

    def leave(self, worker: int | str, finish: Finish | None) -> None:
        if self._client is not None:
            self._client.leave(worker, finish)

    def close(self, for_all: bool) -> int:
        with self._lock:
            if not self.is_inheritable:  # Unpickling has begun to open the client, so there may be a handle to close.
                with contextlib.suppress(Exception):
                    self._opened()
            elif for_all:
                with contextlib.suppress(ClosedError, UnavailableError):  # The accumulator is already closed.
                    self._opened()
            self._why_closed = _CLOSED
        return 0 if self._client is None else self._client.close(for_all)

    @property
    def closed(self) -> bool:
        with contextlib.suppress(Exception):
            self._opened()
        return self._why_closed is not None if self._client is None else self._client.closed
