"""Detects the workers of an earlier chief, which still read that chief's `shared_table`."""

from __future__ import annotations

import math

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.host.control import GetRecording
from gradquorum.core.inputs.specs import RoundSpec
from gradquorum.core.rounds.stalls import name_some
from gradquorum.core.values.text import from_worker
from gradquorum.tables.ages import age_of_table
from gradquorum.targets.interface import AbstractTarget


def check_no_orphans(target: AbstractTarget, spec: RoundSpec) -> None:
    """Raise if a live worker applied a gradient before this process made the table that it is about to update."""
    if all(math.isinf(age_of_table(member)) for member in spec.members.values()):
        return
    recording = target.control(GetRecording())
    # The recording's clock may be another machine's, so we compare ages. The later reading errs toward no error.
    age = min(age_of_table(member) for member in spec.members.values())
    orphans = [
        from_worker(worker.name)
        for worker in recording.workers
        if worker.is_live and any(recording.now - arrived > age for _, arrived, _ in worker.events)
    ]
    if orphans:
        raise InvalidArgumentError(
            f"take: expected workers that read this process's shared_table, but {name_some(orphans)} applied gradients "
            "before it existed, as for an earlier chief. To end them, call close(for_all=True), and create the "
            "accumulator again. If they read the parameters from elsewhere, repeat this call to keep them"
        )
