"""What a target is: the place where a round lives, as one open handle sees it."""

from __future__ import annotations

import concurrent.futures
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from numpy.typing import NDArray

from gradquorum.core.inputs.validation import CheckedGradient
from gradquorum.core.rounds.arrivals import ArrivalReport
from gradquorum.core.rounds.records import ApplyOptions, Merged
from gradquorum.core.values.receipts import ApplyReceipt

T = TypeVar("T")

PRIVATE = "gradquorum-private-"
"""How the shared names begin that nobody gave, and no name that somebody would give."""


class AbstractTarget(ABC):
    """One open handle on a round. All methods may be called from any thread.

    Once the handle is closed, every method but `close` and `leave` raises `ClosedError`; steps and numbers that are
    properties may still be told.
    """

    engine_name: str
    address: Any = None
    """Where other processes find the round by its `shared_name`; None if they cannot."""
    shared_name: str | None = None
    num_workers_found: int = 0
    """Workers that were live when this handle was opened: somebody else's, as of a chief that was killed."""

    @abstractmethod
    def apply(self, gradients: CheckedGradient, options: ApplyOptions) -> ApplyReceipt:
        """Offer a gradient: checked, one part for each member."""

    def apply_plain(self, indices: Any, values: Any, options: ApplyOptions) -> ApplyReceipt | None:
        """Check a sparse gradient and offer it in one go; None, and nothing has happened, if that takes a closer look.

        A shortcut that a target may have: `apply` with a checked gradient does the same.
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
    def num_accumulated(self) -> int: ...

    @property
    @abstractmethod
    def global_step(self) -> int: ...

    @abstractmethod
    def set_global_step(self, step: int) -> int:
        """Set the step and return the one before."""

    @property
    @abstractmethod
    def published_step(self) -> int: ...

    @abstractmethod
    def publish(self, step: int | None, *, only_raise: bool = False) -> int:
        """Publish a step and return the published one; with `only_raise`, none below that or above the round's."""

    @abstractmethod
    def wait_published(self, step: int, timeout: float | None) -> int: ...

    @abstractmethod
    def join(self, worker: int | str) -> bool:
        """Count a worker as live as long as this process; return whether it is live in another one, too."""

    @abstractmethod
    def leave(self, worker: int | str) -> None: ...

    @abstractmethod
    def last_sequence(self, worker: int | str) -> int: ...

    @abstractmethod
    def num_accepted(self, worker: int | str) -> int:
        """Return how many gradients of a worker the open round holds."""

    @property
    @abstractmethod
    def num_workers(self) -> int: ...

    @property
    @abstractmethod
    def num_undelivered(self) -> int: ...

    @property
    @abstractmethod
    def num_deferred(self) -> int: ...

    @abstractmethod
    def state(self) -> dict[str, NDArray[Any]]:
        """Return all that the round holds at one moment, as arrays by name that nobody else has."""

    @abstractmethod
    def load_state(self, state: Mapping[str, Any]) -> None:
        """Put what `state` returned in the place of what the round holds, which must be no gradient."""

    @abstractmethod
    def observe(self, num_rounds: int | None) -> None:
        """Record the arrival times of so many rounds from now on, anew; None for none."""

    @abstractmethod
    def arrivals(self) -> ArrivalReport:
        """Return the report on the rounds recorded."""

    @abstractmethod
    def discard(self) -> int: ...

    @abstractmethod
    def close(self, for_all: bool) -> int: ...

    @property
    @abstractmethod
    def closed(self) -> bool:
        """Whether this handle is closed; never raises."""
