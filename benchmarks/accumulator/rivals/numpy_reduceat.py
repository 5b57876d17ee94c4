"""NumPy: sort all rows by id, then `add.reduceat`."""

from __future__ import annotations

import numpy as np

from benchmarks.accumulator.cases import Gradient
from benchmarks.accumulator.rivals import Job


def grouped(all_ids, owners):
    """Return the sort order, the unique ids, where each id starts, and the number of gradients that contain it.

    `owners` has the gradient index of each row, or is None if no gradient repeats an id.
    """
    order = np.argsort(all_ids, kind="stable")
    ids = all_ids[order]
    starts = np.flatnonzero(np.r_[True, ids[1:] != ids[:-1]])
    if owners is None:
        return order, ids[starts], starts, np.diff(starts, append=len(ids))
    owner = owners[order]
    new = np.r_[True, (ids[1:] != ids[:-1]) | (owner[1:] != owner[:-1])]
    return order, ids[starts], starts, np.add.reduceat(new, starts, dtype=np.int64)


def owners_of(gradients: list[Gradient]):
    if all(bool(np.all(ids[1:] > ids[:-1])) for ids, _ in gradients):
        return None
    return np.repeat(np.arange(len(gradients)), [len(ids) for ids, _ in gradients])


def prepare(gradients: list[Gradient]) -> Job:
    owners = owners_of(gradients)

    def job():
        all_ids, all_values = (np.concatenate(parts) for parts in zip(*gradients, strict=True))
        order, ids, starts, counts = grouped(all_ids, owners)
        sums = np.add.reduceat(all_values[order], starts, axis=0)
        sums /= counts[:, None].astype(sums.dtype)
        return ids, sums

    return job
