"""A training job whose workers and chief are killed at seeded moments. Each batch adds 1 to a row of its own."""

import contextlib
import itertools
import multiprocessing
import os
import random
import signal
import threading

import numpy as np

import gradquorum as gq

SIZES = (30, 7, 0, 21)
MEMBERS = {"count": gq.SparseSpec("float32", (len(SIZES) * max(SIZES), 1), "SUM")}
EXPECTED = [float(batch < size) for size in SIZES for batch in range(max(SIZES))]


class Killed(Exception):
    """Ends a worker that is a thread."""


def work(sync, index, seed, is_thread):
    def maybe_die():
        if rng.random() < 0.02:
            if is_thread:
                raise Killed
            os.kill(os.getpid(), signal.SIGKILL)

    rng = random.Random(seed)
    with contextlib.suppress(Killed, gq.UnavailableError), sync.worker(index) as worker:
        for _ in worker:
            if worker.position == SIZES[index]:
                break
            gradient = {"count": ([index * max(SIZES) + worker.position], np.float32([[-1]]))}
            maybe_die()
            worker.apply(gradient, wait=rng.random() < 0.5)
            maybe_die()


def start_thread(*arguments):
    """Start a worker, and return a function that tells whether it is still running."""
    thread = threading.Thread(target=work, args=(*arguments, True), daemon=True)
    thread.start()
    return thread.is_alive


def start_process(*arguments):
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    process = context.Process(target=work, args=(*arguments, False), daemon=True)
    process.start()
    return process.is_alive


def start_task(*arguments):
    import ray

    call = ray.remote(num_cpus=0, max_retries=0)(work).remote(*arguments, False)
    return lambda: not ray.wait([call], timeout=0)[0]


def lead(target, start, folder, seed, num_rounds_to_live):
    """Train until all batches are used, and replace the workers that die. Die after some rounds, unless None."""
    group = gq.AccumulatorGroup(MEMBERS, "once", target=target, expected_workers=len(SIZES), max_per_worker=1)
    params = gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=folder, checkpoint_every=4)
    seeds, rounds, is_running = itertools.count(seed * 1000), itertools.count(1), {}
    with params, gq.SyncReplicas(group, len(SIZES) - 1, num_workers=len(SIZES), update=params) as sync:
        while params.export("count").sum() < sum(SIZES):
            for index in range(len(SIZES)):
                if index not in is_running or not is_running[index]():
                    is_running[index] = start(sync, index, next(seeds))
            with contextlib.suppress(Killed, gq.UnavailableError, gq.DeadlineExceededError):
                for _ in sync.rounds(timeout=0.3):
                    if next(rounds) == num_rounds_to_live:
                        os.kill(os.getpid(), signal.SIGKILL)
        with contextlib.suppress(Killed, gq.UnavailableError, gq.DeadlineExceededError):
            sync.run(None, timeout=0.3)  # Any further batch would be one too many.


def lead_threads(*arguments):
    lead("local", start_thread, *arguments)


def lead_processes(*arguments):
    with gq.Server() as server:
        lead(server, start_process, *arguments)


def lives(seed):
    """Return the seed of each chief, and the number of rounds that it lives. The last one finishes."""
    rng = random.Random(seed)
    return [(10 * seed + life, rng.randrange(5, 10) if life < 2 else None) for life in range(3)]


def counts(folder):
    return gq.load_tables(folder).export("count").ravel().tolist()
