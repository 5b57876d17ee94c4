"""Totals stay exact with eight threads and a switch interval of 1 microsecond. Values are integers stored as floats."""

import random
import threading
import time

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TIMEOUT, Call, wait_until

NUM_APPLIES = [150, pytest.param(10_000, marks=pytest.mark.soak)]
"""The number of calls that each thread makes."""
NUM_ROWS = 50


pytestmark = pytest.mark.usefixtures("switch_often")


class Tally:
    """One thread's accepted gradients: their number, and the sum for each row."""

    def __init__(self):
        self.sums = np.zeros(NUM_ROWS)
        self.accepted = 0
        self.statuses = set()

    def add(self, receipt, indices, values):
        self.statuses.add(receipt.status)
        if receipt:
            np.add.at(self.sums, indices, values[:, 0])
            self.accepted += 1


def run_workers(work, count=8):
    """Start `work(number, tally)` in `count` threads, and return the tallies and the calls."""
    tallies = [Tally() for _ in range(count)]
    calls = [Call(work, number, tally) for number, tally in enumerate(tallies)]
    return tallies, calls


def finish(tallies, calls):
    """Wait for the workers. Only a lack of progress fails, so a busy machine does not look like a deadlock."""

    def progress():
        return [call.running for call in calls], [tally.accepted for tally in tallies]

    while any((before := progress())[0]):
        time.sleep(0.05)
        wait_until(lambda: progress() != before)
    for call in calls:
        call.result()


def random_gradient(rng, number):
    size = rng.randrange(0, 6)
    indices = np.array([rng.randrange(NUM_ROWS) for _ in range(size)], np.int64)
    values = np.array([[float(rng.randrange(-9, 10))] for _ in range(size)]).reshape(size, 1)
    return indices, values


@pytest.mark.filterwarnings("ignore::gradquorum.StaleGradientWarning")
@pytest.mark.parametrize("num_applies", NUM_APPLIES)
@pytest.mark.parametrize("options", [{}, {"compact": False}, {"order": "worker"}], ids=str)
def test_totals_of_eight_threads_are_exact(make, num_applies, options):
    acc = make.sparse("float64", (NUM_ROWS, 1), reduction_type="SUM", **options)
    sums, counted = np.zeros(NUM_ROWS), [0, 0]
    stop = threading.Event()

    def work(number, tally):
        rng = random.Random(number)
        for sequence in range(num_applies):
            indices, values = random_gradient(rng, number)
            step = acc.global_step - rng.choice([0, 0, 0, 1])
            marks = {"worker": number, "sequence": sequence}
            tally.add(acc.apply_grad(indices, values, local_step=step, **marks), indices, values)
            if rng.random() < 0.1:
                again = acc.apply_grad(indices, values, local_step=None, **marks)
                assert again.status is gq.ApplyStatus.DUPLICATE

    def take():
        while not stop.is_set():
            try:
                grad = acc.take_grad(3, timeout=0.05)
            except gq.DeadlineExceededError:
                continue
            sums[grad.indices] += grad.values[:, 0]
            counted[0] += grad.num_gradients
            counted[1] += 1

    taker = Call(take)
    tallies, calls = run_workers(work)
    finish(tallies, calls)
    stop.set()
    taker.result()
    while acc.num_accumulated():
        grad = acc.take_grad(1, timeout=TIMEOUT)
        sums[grad.indices] += grad.values[:, 0]
        counted[0] += grad.num_gradients
        counted[1] += 1
    np.testing.assert_array_equal(sums, sum(tally.sums for tally in tallies))
    assert counted == [sum(tally.accepted for tally in tallies), acc.global_step]
    assert gq.ApplyStatus.ACCEPTED in set().union(*(tally.statuses for tally in tallies))


@pytest.mark.parametrize("num_applies", NUM_APPLIES)
def test_totals_with_cancels_timeouts_and_discards_are_exact(make, num_applies):
    acc = make.sparse("float64", (NUM_ROWS, 1), reduction_type="SUM")
    delivered, discarded = [], []
    stop = threading.Event()

    def work(number, tally):
        rng = random.Random(number)
        for _ in range(num_applies):
            indices, values = random_gradient(rng, number)
            tally.add(acc.apply_grad(indices, values, local_step=None), indices, values)
            if rng.random() < 0.01:
                discarded.append(acc.discard())

    def take():
        rng = random.Random(99)
        while not stop.is_set():
            future = acc.submit_take(rng.randrange(1, 9), timeout=rng.random() * 0.002)
            if rng.random() < 0.5 and future.cancel():
                continue
            try:
                delivered.append(future.result(TIMEOUT).num_gradients)
            except gq.DeadlineExceededError:
                continue

    takers = [Call(take) for _ in range(2)]
    tallies, calls = run_workers(work, 6)
    finish(tallies, calls)
    stop.set()
    for taker in takers:
        taker.result()
    left = acc.close()
    assert sum(delivered) + sum(discarded) + left == sum(tally.accepted for tally in tallies)


@pytest.mark.parametrize("num_applies", NUM_APPLIES)
def test_totals_with_a_blocking_memory_budget_are_exact(make, num_applies):
    acc = make.sparse("float64", None, reduction_type="SUM", max_bytes=20_000, on_full="block")
    rows = np.ones((10, 16))
    total, taken = [0, 0.0], threading.Event()

    def work(number, tally):
        rng = random.Random(number)
        for _ in range(num_applies):
            indices = np.array(rng.sample(range(10_000), 10))
            try:
                tally.accepted += bool(acc.apply_grad(indices, rows, local_step=None, timeout=0.05))
            except gq.DeadlineExceededError:
                continue
            except gq.ResourceExhaustedError:  # The pending take cannot reach its quorum within the budget.
                continue

    def take():
        while not taken.is_set():
            try:
                grad = acc.take_grad(2, timeout=0.02)
            except gq.DeadlineExceededError:
                continue
            total[0] += grad.num_gradients
            total[1] += float(grad.values.sum())

    taker = Call(take)
    tallies, calls = run_workers(work)
    finish(tallies, calls)
    taken.set()
    taker.result()
    while acc.num_accumulated():
        grad = acc.take_grad(1, timeout=TIMEOUT)
        total[0] += grad.num_gradients
        total[1] += float(grad.values.sum())
    accepted = sum(tally.accepted for tally in tallies)
    assert total == [accepted, accepted * rows.sum()]


@pytest.mark.parametrize("wait", [False, True])
def test_totals_of_eight_workers_with_backups_are_exact(make, repeats, wait):
    acc = make.sparse("float64", (NUM_ROWS, 1), reduction_type="SUM")
    sums, accepted = np.zeros(NUM_ROWS), [{} for _ in range(8)]

    def work(number, tally):
        rng = random.Random(number)
        with acc.worker(number) as worker:
            for _ in worker:
                indices, values = random_gradient(rng, number)
                if receipt := worker.apply_grad(indices, values, wait=wait):
                    assert receipt.step not in accepted[number]
                    accepted[number][receipt.step] = indices, values

    tallies, calls = run_workers(work)
    num_rounds = repeats(300)
    for _ in range(num_rounds):
        grad = acc.take_grad(5, timeout=TIMEOUT)
        sums[grad.indices] += grad.values[:, 0]
        acc.publish()
    wait_until(lambda: acc.num_accumulated() == 8)
    acc.close()
    finish(tallies, calls)
    for gradients in accepted:
        for step in gradients.keys() - {num_rounds}:
            np.subtract.at(sums, gradients[step][0], gradients[step][1][:, 0])
    np.testing.assert_array_equal(sums, 0)
