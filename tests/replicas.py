"""Helpers for the tests of `SyncReplicas`."""

import numpy as np

from tests.support import TIMEOUT


def ignore(gradient):
    """Do nothing. Tests pass this as the update function."""


def make_acc(make, num_workers, max_per_worker=1, **options):
    return make.sparse(
        "float32", (10, 1), expected_workers=num_workers, max_per_worker=max_per_worker, order="worker", **options
    )


def one(index, value=1.0):
    """Return a gradient with one row."""
    return [index], np.float32([[value]])


def begin_and_apply(*workers):
    for worker in workers:
        assert worker.begin(timeout=TIMEOUT) is not None
        assert worker.apply(one(worker.name))


def apply_and_leave(sync, index):
    with sync.worker(index) as worker:
        begin_and_apply(worker)
