"""A training job whose workers and chief are killed at seeded moments. Each batch adds 1 to a row of its own.

The chief never looks at the table. It takes the end of a loop for the end of the epoch.
"""

import contextlib
import multiprocessing
import os
import random
import signal
import threading
import time

import numpy as np

import gradquorum as gq

SIZES = (20, 3, 0, 14)
NUM_EPOCHS = 3
MEMBERS = {"count": gq.SparseSpec("float32", (len(SIZES) * max(SIZES), 1), "SUM")}
EXPECTED = [NUM_EPOCHS * float(batch < size) for size in SIZES for batch in range(max(SIZES))]
RESTARTS = "after the loop", "in the body", "with all the others"
TIMEOUT = 60


class Killed(BaseException):
    """Ends a worker that is a thread, without telling the chief why."""


def work(sync, index, epoch, seed, is_thread):
    """Train a worker's batches of an epoch. Return True unless the worker dies."""

    def maybe_die():
        if rng.random() < 0.03:
            if is_thread:
                raise Killed
            os.kill(os.getpid(), signal.SIGKILL)

    rng = random.Random(seed)
    time.sleep(rng.choice([0, 0, 0.3]))  # The others may finish before a late worker joins.
    with contextlib.suppress(Killed, gq.UnavailableError), sync.worker(index) as worker:
        for _ in worker:
            if worker.position >= (epoch + 1) * SIZES[index]:
                return True
            gradient = {"count": ([index * max(SIZES) + worker.position % SIZES[index]], np.float32([[-1]]))}
            maybe_die()
            worker.apply(gradient, wait=rng.random() < 0.5)
            maybe_die()
    return False


def start_thread(*arguments):
    """Start a worker. Return a function that gives None while it runs, and then whether it has finished."""
    results = []
    threading.Thread(target=lambda: results.append(work(*arguments, True)), daemon=True).start()
    return lambda: next(iter(results), None)


def start_process(*arguments):
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    process = context.Process(target=work, args=(*arguments, False), daemon=True)
    process.start()
    return lambda: None if process.is_alive() else process.exitcode == 0


def start_task(*arguments):
    import ray

    def outcome():
        try:
            return ray.get(call, timeout=0)
        except ray.exceptions.GetTimeoutError:
            return None
        except ray.exceptions.WorkerCrashedError:
            return False

    call = ray.remote(num_cpus=0, max_retries=0)(work).remote(*arguments, False)
    return outcome


def wait_until(is_over, seconds=TIMEOUT):
    until = time.monotonic() + seconds
    while not is_over() and time.monotonic() < until:
        time.sleep(0.005)


def run_epoch(sync, start, epoch, rng):
    """Yield the updates of one epoch, and restart the workers that die."""

    def restart(*endings):
        """Start the workers again that have ended in one of these ways."""
        for index, outcome in outcomes.items():
            if outcome() in endings:
                outcomes[index] = start(sync, index, epoch, rng.random())

    when = RESTARTS[(epoch + rng.randrange(2)) % len(RESTARTS)]
    outcomes = {index: start(sync, index, epoch, rng.random()) for index, size in enumerate(SIZES) if size}
    sync.worker(SIZES.index(0)).leave()  # After a death, a worker without batches could be a late restart.
    while True:
        try:
            for update in sync.rounds(timeout=TIMEOUT):
                yield update
                if when == "in the body":
                    restart(False)
            break
        except gq.UnavailableError as error:
            assert error.left, error
            if when == "with all the others":
                restart(True)
            for index in error.left:
                # The body may have restarted the worker already. Otherwise its end is about to show.
                wait_until(lambda index=index: outcomes[index]() is not None, 1 if when == "in the body" else TIMEOUT)
            restart(False)
    wait_until(lambda: all(outcome() is not None for outcome in outcomes.values()))


def lead(target, start, folder, seed, num_rounds_to_live):
    """Train all epochs. Die after some rounds, unless that number is None."""
    group = gq.AccumulatorGroup(MEMBERS, "once", target=target, expected_workers=len(SIZES), max_per_worker=1)
    params = gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=folder, checkpoint_every=4)
    rng, num_rounds = random.Random(seed), 0
    with params, gq.SyncReplicas(group, len(SIZES) - 1, num_workers=len(SIZES), update=params) as sync:
        for epoch in range(params.extra.setdefault("epoch", 0), NUM_EPOCHS):
            for _ in run_epoch(sync, start, epoch, rng):
                num_rounds += 1
                if num_rounds == num_rounds_to_live:
                    os.kill(os.getpid(), signal.SIGKILL)
            assert [params.positions[index] >= (epoch + 1) * size for index, size in enumerate(SIZES)] == [True] * 4
            params.extra["epoch"] = epoch + 1


def resume_on_fewer_workers(folder):
    """Return the error of a job that resumes on two workers."""
    group = gq.AccumulatorGroup(MEMBERS, expected_workers=2, max_per_worker=1)
    params = gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=folder)
    with params, gq.SyncReplicas(group, 2, num_workers=2, update=params) as sync:
        try:
            work(sync, 0, NUM_EPOCHS, 0, True)
        except gq.InvalidArgumentError as error:
            return str(error)
    return ""


def lead_threads(*arguments):
    lead("local", start_thread, *arguments)


def lead_processes(*arguments):
    with gq.Server() as server:
        lead(server, start_process, *arguments)


def lives(seed):
    """Return the seed of each chief, and the number of rounds that it lives. The last one finishes."""
    rng = random.Random(seed)
    return [(10 * seed + life, rng.randrange(6, 20) if life < 2 else None) for life in range(3)]


def counts(folder):
    return gq.load_tables(folder).export("count").ravel().tolist()
