"""The interface of a target: one open handle on a round, wherever that round lives."""

from __future__ import annotations

import concurrent.futures
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, TypeVar

from numpy.typing import NDArray

from gradquorum.core.host.control import Operation
from gradquorum.core.inputs.specs import RoundSpec
from gradquorum.core.inputs.validation import CheckedGradient
from gradquorum.core.rounds.records import ApplyOptions, Merged
from gradquorum.core.values.receipts import ApplyReceipt

if TYPE_CHECKING:  # most programs need no tables
    from gradquorum.tables.settings import Settings
    from gradquorum.targets.store import AbstractStore

T = TypeVar("T")

PRIVATE = "gradquorum-private-"
"""Prefix of the shared names that are generated for unnamed rounds."""


class AbstractTarget(ABC):
    """One open handle on a round. All methods may be called from any thread.

    Once the handle is closed, every method but `close` and `leave` raises `ClosedError`; steps and numbers that are
    properties may still be told.
    """

    engine_name: str
    address: Any = None
    """Where other processes find the round by its `shared_name`; None if they cannot reach it."""
    shared_name: str | None = None
    num_workers_found: int = 0
    """Number of workers that were already live when this handle was opened, as after a restart of the chief."""
    is_inheritable = False
    """Whether a forked child can attach to the round again: see `InheritedTarget`."""
    keeps_tables = False
    """Whether the tables of `Parameters` live with the round, outlive their chief, and publish their own steps."""

    @abstractmethod
    def apply(self, gradients: CheckedGradient, options: ApplyOptions) -> ApplyReceipt:
        """Offer a gradient: checked, one part for each member."""

    def apply_plain(self, indices: Any, values: Any, options: ApplyOptions) -> ApplyReceipt | None:
        """Fast path of `apply`. Returns None, without side effects, if the input needs full validation.

        Optional: `apply` with a validated gradient has the same effect.
        """
        return None

    @abstractmethod
    def take(self, num_required: int, timeout: float | None, exact: bool, build: Callable[[Merged], T]) -> T:
        """Wait for a round and return what `build` makes of it. It is delivered when this returns."""

    @abstractmethod
    async def take_async(
        self, num_required: int, timeout: float | None, exact: bool, build: Callable[[Merged], T]
    ) -> T:
        """Do the same as `take` without blocking the event loop."""

    @abstractmethod
    def submit_take(
        self, num_required: int, timeout: float | None, exact: bool, build: Callable[[Merged], T]
    ) -> concurrent.futures.Future[T]:
        """Do the same as `take` without blocking; the round is delivered when the future is done."""

    @abstractmethod
    def control(self, operation: Operation[T]) -> T:
        """Run a control operation on the round, and return its result."""

    @abstractmethod
    def wait_published(self, step: int, timeout: float | None) -> int:
        """Wait until the published step is at least `step`, and return it."""

    @abstractmethod
    def join(self, worker: int | str) -> bool:
        """Count a worker as live as long as this process; return whether it is live in another one, too."""

    @abstractmethod
    def leave(self, worker: int | str) -> None: ...

    @abstractmethod
    def state(self) -> dict[str, NDArray[Any]]:
        """Return a consistent snapshot of the round, as named arrays that the caller owns."""

    @abstractmethod
    def load_state(self, state: Mapping[str, Any]) -> None:
        """Restore a result of `state`. The round must hold no gradient."""

    def make_store(self, settings: Settings) -> AbstractStore:
        """Return the place for the tables of this round's `Parameters`; unless it `keeps_tables`, this process."""
        from gradquorum.targets.local_store import LocalStore

        return LocalStore(self.take, self.control, settings, is_shared=self.address is not None)

    @abstractmethod
    def close(self, for_all: bool) -> int: ...

    @property
    @abstractmethod
    def closed(self) -> bool:
        """Whether this handle is closed; never raises."""


class AbstractServer(ABC):
    """A server of this process: as `target=`, it gives handles that do not go through its socket."""

    @abstractmethod
    def _open(self, spec: RoundSpec | None, shared_name: str) -> AbstractTarget:
        """Create a round or attach to the one of that name; without a spec, to whatever it is."""
