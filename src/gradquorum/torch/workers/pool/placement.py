"""The interfaces of a placement and its link."""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Hashable, Mapping, Sequence
from typing import Any

from gradquorum.api.parameters import Parameters
from gradquorum.pool.worker import Parcel, Task


class AbstractLink(ABC):
    """The worker's side of a placement. It is pickled with the model. The chief submits its own batches through one."""

    def reduce(self, thing: object) -> object:
        """Like `AbstractPlacement.reduce`, but in a worker, and only to compare values that hold shared memory."""
        return NotImplemented

    def receive(self, key: Any, content: bytes) -> None:
        """Load one of the placement's parcels."""
        raise AssertionError(f"this placement has no parcel {key!r}")

    def together(self, batches: Sequence[object]) -> contextlib.AbstractContextManager[None]:
        """Return a context manager in which the worker computes `batches`, in order.

        The link may delay submitting the batches' gradients until the context exits.
        """
        return contextlib.nullcontext()

    @abstractmethod
    def computing(self, parameters: Mapping[str, Any], trace_writes: bool) -> contextlib.AbstractContextManager[None]:
        """Return a context manager around one batch. It raises `WriteError` if it detects a write to a parameter.

        `trace_writes` enables a slower check for writes to parameters. It is set for a worker's first batch, and for
        the retry of a batch whose worker died.
        """

    @abstractmethod
    def submit(self, gradients: dict[str, Any], task: Task) -> Any:
        """Submit some of a batch's gradients to the placement, and remove them from `gradients`.

        The link chooses which gradients to submit, for example those of tables, and the placement sums them. The worker
        then sends the remaining gradients to the chief. `task` describes the batch.

        Returns:
            A report on this batch, which the chief passes to `AbstractPlacement.collect`.
        """


class AbstractPlacement(ABC):
    """The chief's side of a placement. The argument `parameters` is always ``dict(model.named_parameters())``."""

    @property
    def parameters(self) -> Parameters | None:
        """The object that stores the tables on Ray, otherwise None. `WorkerPool.parameters` returns it."""
        return None

    @abstractmethod
    def prepare(self, parameters: Mapping[str, Any]) -> Hashable:
        """Make the current parameters accessible to the workers. Call this at the start, and before each step.

        Returns:
            A key that changes whenever the workers need a new job.
        """

    @abstractmethod
    def link(self) -> AbstractLink:
        """Return the worker's side of this placement, for a new job."""

    @abstractmethod
    def reduce(self, thing: Any) -> Any:
        """Return a `__reduce__` tuple that pickles a parameter as a reference to its values, instead of a copy.

        The job's pickler calls this for every object. `thing` may thus be a parameter, a tensor from
        `parameter.detach()`, or anything else. Return `NotImplemented` to pickle it by value.
        """

    @abstractmethod
    def begin(self) -> int:
        """Begin a step, and return the step number with which the workers must label their gradients."""

    def parcels(self) -> Mapping[Hashable, Parcel]:
        """Return the parcels that each worker's link needs for this step. The keys are strings."""
        return {}

    @abstractmethod
    def collect(self, reports: Sequence[Any]) -> Mapping[str, Any]:
        """Finish a step, and return the summed gradients by parameter name. `reports` has each batch's report."""

    @abstractmethod
    def abort(self) -> None:
        """Abort a step, so that none of its gradients is ever counted."""

    def gathered(self, meta: bool) -> contextlib.AbstractContextManager[None]:
        """Return a context manager that moves any tables on Ray into the chief on entry, and back on exit.

        Tables that were created on the ``meta`` device are moved only if `meta` is True.
        """
        return contextlib.nullcontext()

    @abstractmethod
    def close(self) -> None:
        """Restore the model to an ordinary PyTorch model."""
