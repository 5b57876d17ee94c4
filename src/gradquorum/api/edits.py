"""Drops the gradients that were computed before an `assign`, a `remove` or a `load` of `Parameters`.

Such an edit need not change the step, so a gradient's `local_step` does not tell whether it is outdated.
"""

from __future__ import annotations

import logging

import numpy as np
from numpy.typing import NDArray

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core.accumulator.control import Begin, Outdate

_logger = logging.getLogger("gradquorum")


def own_workers(group: AccumulatorGroup) -> list[int | str]:
    """Return the names of the workers that have begun their step in this thread."""
    return [name for name, worker in list(group._newest_workers.items()) if worker._has_begun_in_this_thread()]


def repeat_step(group: AccumulatorGroup, call: str) -> bool:
    """Drop the round, and make the workers in other threads repeat their step. Return False if there are none.

    A worker in this thread is exempt, because it may look up its rows only after the edit, and then take the round.
    """
    own = own_workers(group)
    num_dropped = group._client.control(Outdate(len(own)))
    if num_dropped is None:
        return False
    _logger.info("%s: dropped %d gradient(s), and the workers repeat their step", call, num_dropped)
    for name in own:
        group._client.control(Begin(name))
    return True


def drop_round_with_rows(group: AccumulatorGroup, call: str, name: str, ids: NDArray[np.int64] | None) -> None:
    """Drop the round if it has a gradient for one of the rows `ids`, or for any row of the member if that is None."""
    from gradquorum.core.checkpoint.state import has_rows  # Most programs never need this module.

    if group._has_pool or not group.num_accumulated():
        return
    if has_rows(group.state_dict(), list(group.members).index(name), ids):
        _logger.warning(
            "%s: dropped the round's %d gradient(s), which were computed from the old rows of %r. Workers in "
            "`for step in worker` repeat the step; any other sender must apply its gradient again",
            call,
            group.discard(),
            name,
        )
