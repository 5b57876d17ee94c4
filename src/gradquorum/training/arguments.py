"""Validation of the quorum and the group of `SyncReplicas`."""

from __future__ import annotations

import re

from gradquorum.core.errors import InvalidArgumentError, show
from gradquorum.core.inputs.arrays import as_integer
from gradquorum.core.inputs.specs import Options
from gradquorum.core.rounds.quorum import LiveQuorum


def check_quorum(num_required: object, num_workers: int, max_per_worker: int) -> LiveQuorum:
    """Parse `num_required`. Each worker can contribute up to `max_per_worker` gradients to a round.

    Raises:
        InvalidArgumentError: `num_required` is invalid, or exceeds what these workers can provide.
    """
    if isinstance(num_required, str):
        rule = re.fullmatch(r"auto|all(?:-(\d{1,18}))?", num_required)
        if rule is None:
            raise InvalidArgumentError(
                f"num_required: expected a number, 'auto', 'all' or 'all-b' with a number b, got {show(num_required)}"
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
        return LiveQuorum(number, is_auto=num_required == "auto")
    number = as_integer("num_required", num_required)
    most = num_workers * max_per_worker
    if not 1 <= number <= most:
        more = "; to allow more, increase max_per_worker here and in the group" if number > most else ""
        raise InvalidArgumentError(
            f"num_required: expected 1 to num_workers x max_per_worker = {most}, got {number}{more}"
        )
    return LiveQuorum(fixed=number)


def check_membership(options: Options, num_workers: int, max_per_worker: int) -> None:
    """Check that the group was created with ``expected_workers=num_workers`` and with this `max_per_worker`."""
    if (options.expected_workers, options.max_per_worker) != (num_workers, max_per_worker):
        raise InvalidArgumentError(
            f"group: expected one made with expected_workers={num_workers}, max_per_worker={max_per_worker}, got "
            f"expected_workers={options.expected_workers}, max_per_worker={options.max_per_worker}. The group enforces "
            "both settings, so create the group with these values, or pass the group's values here"
        )
