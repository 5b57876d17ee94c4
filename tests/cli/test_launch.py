"""If the chief or a worker of a command fails, the user sees the cause and not a consequence."""

import contextlib

import pytest

import gradquorum as gq
from gradquorum.cli.launch import launch_workers
from tests.support import TIMEOUT

DEPARTURE = gq.UnavailableError("a worker has left", left=(0,))
MISTAKE = gq.InvalidArgumentError("the chief's mistake")
CRASH = ZeroDivisionError("the worker's mistake")


@pytest.mark.parametrize(
    ("of_chief", "of_worker", "expected"),
    [(MISTAKE, None, MISTAKE), (DEPARTURE, None, DEPARTURE), (DEPARTURE, CRASH, CRASH)],
    ids=["chief fails", "worker leaves", "worker leaves and fails"],
)
def test_cause_of_a_failure_is_raised(of_chief, of_worker, expected):
    def work():
        with contextlib.suppress(gq.CancelledError, gq.ClosedError), acc.worker(0):
            acc.take_grad(1, timeout=TIMEOUT)  # This waits until the accumulator is closed.
        if of_worker is not None:
            raise of_worker

    acc = gq.SparseConditionalAccumulator("float32")
    with pytest.raises(type(expected), match=str(expected)), launch_workers([work], None, acc, None):
        raise of_chief
