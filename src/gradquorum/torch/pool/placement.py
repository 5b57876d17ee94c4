"""The interface of the places where a pool keeps a model's parameters: shared memory, or a Ray cluster."""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

from gradquorum.api.parameters import Parameters
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.pool.worker import Parcel, Task


class AbstractLink(ABC):
    """A worker's side of a placement. It is pickled with the model."""

    def receive(self, key: Any, content: bytes) -> None:
        """Take in a parcel of the placement."""
        raise AssertionError(f"this placement has no parcel {key!r}")

    def together(self, batches: Sequence[object]) -> contextlib.AbstractContextManager[None]:
        """Surround the batches of one request, which are computed in this order. Offers may wait for its end."""
        return contextlib.nullcontext()

    @abstractmethod
    def computing(self, parameters: Mapping[str, Any], trace_writes: bool) -> contextlib.AbstractContextManager[None]:
        """Surround a batch, and raise `write_error` if it has written to a parameter behind autograd's back.

        `trace_writes` is set for a worker's first batch, and for one of which another has died. It may take time.
        """

    @abstractmethod
    def offer(self, gradients: dict[str, Any], task: Task) -> Any:
        """Offer to the round, and remove, those gradients that it takes. The others go to the chief in the answer.

        Returns:
            A note for `AbstractPlacement.collect`.
        """


class AbstractPlacement(ABC):
    """The chief's side. Parameters are always those of ``dict(model.named_parameters())``."""

    @property
    def parameters(self) -> Parameters | None:
        """What `WorkerPool.parameters` returns."""
        return None

    @abstractmethod
    def prepare(self, parameters: Mapping[str, Any]) -> Hashable:
        """Make the parameters, as they are now, reachable for the workers; return what differs if they need a new job.

        It is called when a loop begins, and before each step.
        """

    @abstractmethod
    def link(self) -> AbstractLink:
        """Return the workers' side, for a new job."""

    @abstractmethod
    def reduce(self, thing: Any) -> Any:
        """Tell a `Packer` how a new job gets a parameter's memory: as a tensor without `requires_grad`.

        It is asked for each parameter's `detach()`, and for all other parts of the job. If it returns `NotImplemented`,
        they travel by value.
        """

    @abstractmethod
    def begin(self) -> int:
        """Begin a step, and return its `local_step`."""

    def parcels(self) -> Mapping[Hashable, Parcel]:
        """Return what the link of each worker must receive for this step. Keys are strings."""
        return {}

    @abstractmethod
    def collect(self, notes: Sequence[Any]) -> Mapping[str, Any]:
        """End a step, given the note of each batch, and return the round's sums for the chief's `.grad`, by name."""

    @abstractmethod
    def abort(self) -> None:
        """End a step such that none of its gradients will ever count."""

    def gathered(self, meta: bool) -> contextlib.AbstractContextManager[None]:
        """Return what `WorkerPool.gathered` does."""
        return contextlib.nullcontext()

    @abstractmethod
    def close(self) -> None:
        """Make the model an ordinary one again."""


def write_error(name: str) -> InvalidArgumentError:
    """Return the error for a `loss_of` that has written to a parameter."""
    return InvalidArgumentError(
        f"{name}: expected a loss_of that only reads the parameters, got one that writes to this one or replaces it, "
        "as an embedding with max_norm does; move that into the loop's body, for example after optimizer.step()"
    )
