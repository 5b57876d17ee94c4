"""Access from a forked child to an accumulator that is stored on a server.

A child must not use an inherited handle, because it would share the parent's connections. If the server runs in the
parent, the handle would even work on a forked copy of the server. So the child replaces the handle with an
`InheritedTarget`, which does not connect until it is first used.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from numpy.typing import NDArray

from gradquorum.core.errors import ClosedError, GradQuorumError, UnavailableError
from gradquorum.core.host.control import Operation
from gradquorum.core.inputs.plain import PlainGradient
from gradquorum.core.inputs.specs import RoundSpec
from gradquorum.core.inputs.validation import CheckedGradient
from gradquorum.core.rounds.records import ApplyOptions, Merged
from gradquorum.core.system.locks import new_rlock
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.targets.factory import open_shared
from gradquorum.targets.interface import AbstractTarget

T = TypeVar("T")


class InheritedTarget(AbstractTarget):
    """A forked child's replacement for an inherited handle. It forwards calls to a handle that the child opens.

    Guarded by ``_lock``: ``_own_handle`` and ``_is_closed``.
    """

    is_inheritable = True

    def __init__(self, parent_handle: AbstractTarget, spec: RoundSpec) -> None:
        self.engine_name = parent_handle.engine_name
        self.address = parent_handle.address
        self.shared_name = parent_handle.shared_name
        self._spec = spec
        self._lock = new_rlock()
        self._own_handle: AbstractTarget | None = None
        self._is_closed = False
        """Whether this handle was closed before its first use."""
        if isinstance(parent_handle, InheritedTarget):  # This process is a grandchild.
            self._is_closed = parent_handle._is_closed
            parent_handle = parent_handle._own_handle or parent_handle._parent_handle
        self._parent_handle: AbstractTarget = parent_handle
        """The parent's handle. The child reads only its `closed` property, which needs no lock or I/O after a fork."""

    def _attached(self) -> AbstractTarget:
        """Return this process's own handle, and open it on first use.

        Raises:
            ClosedError: this handle or its accumulator has been closed.
            UnavailableError: the server is gone.
        """
        with self._lock:
            if self._own_handle is None:
                if self._is_closed or self._parent_handle.closed:
                    raise ClosedError("this handle has been closed; make a new accumulator or group to continue")
                try:
                    self._own_handle = open_shared(self.address, self.shared_name, self._spec, create=False)
                except ClosedError:
                    self._is_closed = True  # Stay closed even if a new accumulator reuses the name.
                    raise
            return self._own_handle

    def apply(self, gradients: CheckedGradient, options: ApplyOptions) -> ApplyReceipt:
        return self._attached().apply(gradients, options)

    def apply_plain(self, gradient: PlainGradient, options: ApplyOptions) -> ApplyReceipt | None:
        return None if self._own_handle is None else self._own_handle.apply_plain(gradient, options)

    def take(self, num_required: int, timeout: float | None, exact: bool, build: Callable[[Merged], T]) -> T:
        return self._attached().take(num_required, timeout, exact, build)

    async def take_async(
        self, num_required: int, timeout: float | None, exact: bool, build: Callable[[Merged], T]
    ) -> T:
        return await self._attached().take_async(num_required, timeout, exact, build)

    def submit_take(
        self, num_required: int, timeout: float | None, exact: bool, build: Callable[[Merged], T]
    ) -> concurrent.futures.Future[T]:
        return self._attached().submit_take(num_required, timeout, exact, build)

    def control(self, operation: Operation[T]) -> T:
        return self._attached().control(operation)

    def wait_published(self, step: int, timeout: float | None) -> int:
        return self._attached().wait_published(step, timeout)

    def wait_for_step(self, worker: int | str, step: int, timeout: float | None) -> int:
        return self._attached().wait_for_step(worker, step, timeout)

    def join(self, worker: int | str) -> bool:
        return self._attached().join(worker)

    def leave(self, worker: int | str) -> None:
        if self._own_handle is not None:
            self._own_handle.leave(worker)

    def state(self) -> dict[str, NDArray[Any]]:
        return self._attached().state()

    def load_state(self, state: Mapping[str, Any]) -> None:
        self._attached().load_state(state)

    def close(self, for_all: bool) -> int:
        with self._lock:
            if for_all:
                with contextlib.suppress(ClosedError, UnavailableError):  # The accumulator is already closed.
                    self._attached()
            self._is_closed = True
        return 0 if self._own_handle is None else self._own_handle.close(for_all)

    @property
    def closed(self) -> bool:
        with contextlib.suppress(GradQuorumError):
            self._attached()
        if self._own_handle is None:
            return self._is_closed or self._parent_handle.closed
        return self._own_handle.closed
