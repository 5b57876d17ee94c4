"""Drops the gradients that were computed before an `assign`, a `remove` or a `load` of `Parameters`.

Such an edit need not change the step, so a gradient's `local_step` does not tell whether it is outdated.
"""

from __future__ import annotations

import logging

import numpy as np
from numpy.typing import NDArray

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core.accumulator.control import Outdate, PublishedStep

_logger = logging.getLogger("gradquorum")


def repeat_step(group: AccumulatorGroup) -> bool:
    """Drop the round, and make the workers in other threads repeat their step. Return False if there are none.

    A worker in this thread is exempt, because it may look up its rows only after the edit, and then take the round.
    """
    own = [name for name, worker in list(group._newest_workers.items()) if worker._has_begun_in_this_thread()]
    if not group._client.control(Outdate(len(own))):
        return False
    for name in own:
        group._client.control(PublishedStep(name))
    return True


def drop_older_gradients(group: AccumulatorGroup, call: str, name: str, ids: NDArray[np.int64] | None) -> None:
    """Drop the gradients that predate an edit of the rows `ids`, or of the whole member if `ids` is None."""
    from gradquorum.core.checkpoint.state import has_rows  # Most programs never need this module.

    if repeat_step(group) or group._has_pool:
        return
    # Nobody may send these gradients again, so drop them only if they would change the edited rows.
    if group.num_accumulated() and has_rows(group.state_dict(), list(group.members).index(name), ids):
        _logger.warning(
            "%s: dropped the round's %d gradient(s), which were computed from the old rows of %r. Compute and apply "
            "them again, or call %s between an update and the next lookup",
            call,
            group.discard(),
            name,
            call,
        )
