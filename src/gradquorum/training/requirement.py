"""The quorum rule of `SyncReplicas`: a fixed number of gradients, all workers, or all but a few workers."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.internal import spec_of, target_of
from gradquorum.core.errors import DeadlineExceededError, InvalidArgumentError, UnavailableError, show
from gradquorum.core.host.control import MostGradients
from gradquorum.core.inputs.arrays import as_integer

R = TypeVar("R")


class Requirement(NamedTuple):
    """A quorum rule.

    Attributes:
        fixed: the number of gradients to wait for, or None to adapt to the number of live workers.
        spare: if `fixed` is None, how many workers a step does not wait for. It is 2 for ``num_required="all-2"``.
        num_workers: the total number of workers.
    """

    fixed: int | None
    spare: int
    num_workers: int

    def take(self, group: AbstractAccumulator[Any], take: Callable[[int, float], R], seconds: float) -> R:
        """Call ``take(num_required, timeout)`` with the quorum for the current workers, waiting at most `seconds`.

        The `take` callback waits for `num_required` gradients and merges them. It raises `UnavailableError` if too
        few workers remain to provide that number.

        Raises:
            DeadlineExceededError: the quorum was not reached yet. Call again to keep waiting. Each call recomputes the
                quorum, because workers may have left or rejoined.
            UnavailableError: the remaining workers cannot reach the quorum.
        """
        if self.fixed is not None:
            try:
                return take(self.fixed, seconds)
            except UnavailableError as error:
                raise self._unreachable_error(error, group) from None
        while True:
            number = self.num_workers
            # Lower `number` to the largest reachable quorum. A worker that has not joined yet can still contribute,
            # but one that has left cannot. Only the accumulator can tell them apart, so probe it with a timeout of 0.
            while group.num_workers < self.num_workers:
                try:
                    return take(number, 0.0)  # This succeeds if `number` gradients have already arrived.
                except DeadlineExceededError:
                    break  # The call would have waited, so this quorum is reachable.
                except UnavailableError as error:
                    number = min(number - 1, _largest_reachable(error, group))
                    if number < 1:
                        raise self._unreachable_error(error, group) from None
            try:
                return take(max(number - self.spare, 1), seconds)
            except UnavailableError as error:
                if error.live is None:  # The connection to the accumulator broke.
                    raise
                # A worker has just left, so compute the quorum again.

    def can_spare(self, num_late: int, group: AbstractAccumulator[Any]) -> bool:
        """Return whether the current step can reach its quorum even if `num_late` live workers send no gradient."""
        return num_late <= self.spare if self.fixed is None else group.num_accumulated() >= self.fixed

    def _unreachable_error(self, error: UnavailableError, group: AbstractAccumulator[Any]) -> UnavailableError:
        """Return an error that describes the rule, instead of the quorum of one particular `take` call."""
        if error.live is None:  # The connection to the accumulator broke.
            return error
        rule, needed = (
            (self.fixed, self.fixed) if self.fixed is not None else (f"all-{self.spare}" if self.spare else "all", 1)
        )
        return UnavailableError(
            f"num_required={rule!r}: {error.live} of {self.num_workers} workers live, {needed} gradients needed "
            f"({group.num_accumulated()} are here); left: {str(error).partition('; left: ')[2]}",
            live=error.live,
            needed=needed,
            left=error.left,
        )


def _largest_reachable(error: UnavailableError, group: AbstractAccumulator[Any]) -> int:
    """Return the largest quorum that the live workers and the accumulated gradients can reach."""
    if error.live is None:  # The connection to the accumulator broke.
        raise error
    return target_of(group).control(MostGradients())


def check_requirement(num_required: Any, num_workers: int, max_per_worker: int) -> Requirement:
    """Parse `num_required` into a rule. Each worker can contribute up to `max_per_worker` gradients to a round.

    Raises:
        InvalidArgumentError: `num_required` is invalid, or exceeds what these workers can provide.
    """
    if isinstance(num_required, str):
        rule = re.fullmatch(r"all(?:-(\d{1,18}))?", num_required)
        if rule is None:
            raise InvalidArgumentError(
                f"num_required: expected a number, 'all' or 'all-b' with a number b, got {show(num_required)}"
            )
        if max_per_worker != 1:
            raise InvalidArgumentError(
                f"num_required: expected a number with max_per_worker={max_per_worker}, got {num_required!r}: a second "
                "gradient from one worker would count in place of another worker's"
            )
        number = int(rule[1] or 0)
        if number >= num_workers:
            raise InvalidArgumentError(
                f"num_required: expected 'all-b' with b less than num_workers={num_workers}, got {num_required!r}"
            )
        return Requirement(None, number, num_workers)
    number = as_integer("num_required", num_required)
    most = num_workers * max_per_worker
    if not 1 <= number <= most:
        more = "; to allow more, increase max_per_worker here and in the group" if number > most else ""
        raise InvalidArgumentError(
            f"num_required: expected 1 to num_workers x max_per_worker = {most}, got {number}{more}"
        )
    return Requirement(number, 0, num_workers)


def check_membership(group: AbstractAccumulator[Any], num_workers: int, max_per_worker: int) -> None:
    """Check that the group was created with ``expected_workers=num_workers`` and with this `max_per_worker`."""
    options = spec_of(group).options
    if (options.expected_workers, options.max_per_worker) != (num_workers, max_per_worker):
        raise InvalidArgumentError(
            f"group: expected one made with expected_workers={num_workers}, max_per_worker={max_per_worker}, got "
            f"expected_workers={options.expected_workers}, max_per_worker={options.max_per_worker}. The group enforces "
            "both settings, so create the group with these values, or pass the group's values here"
        )
