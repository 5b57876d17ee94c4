"""Reads the batches of a pool's steps from the user's iterable."""

from __future__ import annotations

import gc
import itertools
import math
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arrays import as_real
from gradquorum.pool.pickling import unpack_own
from gradquorum.pool.stats import StepClock
from gradquorum.pool.work import AbstractWork


class Batch(NamedTuple):
    """A batch with its number in the loop, and its weight."""

    number: int
    content: bytes
    """The serialized batch, or nothing if the batch stays in the chief."""
    copy: object
    weight: float

    def value(self) -> object:
        """Return the chief's copy of the batch."""
        return unpack_own(self.content) if self.content else self.copy


class BatchReader:
    """Reads each step's batches, and copies each batch immediately, because an iterable may reuse its memory."""

    def __init__(
        self, work: AbstractWork[Any, Any], batches: Iterable[Any], size: int, weight: Any, clock: StepClock
    ) -> None:
        self._clock = clock
        self._work, self._size, self._weight = work, size, weight
        self.is_for_workers = True
        """Whether to serialize the next batches. The chief can compute them in either case."""
        self._batches = enumerate(batches)
        self._ahead: list[Batch] | Exception | None = None

    def prefetch(self) -> None:
        """Read the next step's batches now. If that fails, the next `read` raises the error."""
        self._clock.enter("loader")
        try:
            self._ahead = self.read()
        except Exception as error:
            self._ahead = error
        self._clock.enter("computing")

    def read(self) -> list[Batch]:
        """Return the next step's batches, or an empty list after the last step."""
        ahead, self._ahead = self._ahead, None
        if isinstance(ahead, Exception):
            raise ahead
        if ahead is None:
            ahead = [self._pack(*one) for one in itertools.islice(self._batches, self._size)]
            if len(ahead) < self._size:  # Some iterators restart if they are advanced after their end.
                self._batches = enumerate(())
        return ahead

    def _pack(self, number: int, batch: Any) -> Batch:
        weight = 1.0 if self._weight is None else as_real(f"weight of batch {number}", self._weight(batch))
        if not 0 <= weight < math.inf:
            raise InvalidArgumentError(f"weight of batch {number}: expected a finite number of 0 or more, got {weight}")
        self._clock.enter("moving")
        if self.is_for_workers:
            packed = Batch(number, self._work.pack(batch, f"batch {number}"), None, weight)
        else:
            packed = Batch(number, b"", self._work.copy(batch, f"batch {number}"), weight)
        self._clock.enter("loader")
        return packed


def find_stateful(batches: object, depth: int = 4) -> object | None:
    """Search `batches` and its sources, such as a loader or a sampler, for an object with a `state_dict`."""
    # Skip callables, so that an iterable model is not mistaken for a loader.
    if not depth or not isinstance(batches, Iterable) or callable(batches):
        return None
    if hasattr(type(batches), "state_dict"):
        return batches
    attributes = getattr(batches, "__dict__", {})
    sources = [attributes.get(name) for name in ("iterable", "dataset", "sampler", "batch_sampler")]
    if isinstance(batches, Iterator):
        # Only the garbage collector can reveal the source of a generator, `enumerate` or `islice`.
        sources += gc.get_referents(batches)
    for source in sources:
        if (found := find_stateful(source, depth - 1)) is not None:
            return found
    return None
