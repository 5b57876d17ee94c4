"""A job on the queue with seeded deaths, stalls and rollbacks. Each batch adds 1 to a row of its own.

Each chief has another number of workers, quorum and staleness policy. It never looks at the table while it trains.
"""

import contextlib
import itertools
import multiprocessing
import os
import random
import signal
import threading
import time

import numpy as np

import gradquorum as gq
from tests.training.exactly_once import TIMEOUT, Killed, wait_until

EPOCH_SIZE, NUM_EPOCHS = 47, 4
NUM_BATCHES = EPOCH_SIZE * NUM_EPOCHS
MEMBERS = {"count": gq.SparseSpec("float32", (NUM_BATCHES, 1), "SUM")}


def work(sync, index, seed, is_thread):
    def maybe_fail():
        chance = rng.random()
        if chance < 0.01:
            if is_thread:
                raise Killed
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(0.05 if chance < 0.05 else 0.001)

    rng = random.Random(seed)
    with contextlib.suppress(Killed, gq.UnavailableError, gq.ClosedError), sync.worker(index) as worker:
        for batch in worker.batches():
            maybe_fail()
            if rng.random() < 0.98:
                worker.apply({"count": ([batch], np.float32([[-1]]))}, wait=rng.random() < 0.5)
            maybe_fail()


def start_thread(*arguments):
    threading.Thread(target=work, args=(*arguments, True), daemon=True).start()


def start_process(*arguments):
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload([__name__])
    context.Process(target=work, args=(*arguments, False), daemon=True).start()


def start_task(*arguments):
    import ray

    ray.remote(num_cpus=0, max_retries=0)(work).remote(*arguments, False)


def kill_actor(group, rng):
    """Kill the coordinator or a shard, and wait until Ray has restarted it."""
    import ray

    session = group._client._session
    before = session.incarnation
    ray.kill(rng.choice([session.coordinator, *session.shards]).actor, no_restart=False)
    wait_until(lambda: group.global_step >= 0 and session.incarnation > before)


def lead(target, start, folder, seed, num_rounds_to_live):
    """Train all epochs. Die after some rounds, unless that number is None."""
    rng, rounds = random.Random(seed), itertools.count(1)
    num_workers = rng.randint(2, 4)
    quorum = rng.choice(["auto", "auto", "all", "all-1", num_workers])
    staleness = rng.choice(["strict", gq.Window(2)])
    options = {"expected_workers": num_workers, "max_per_worker": 1, "staleness": staleness}
    group = gq.AccumulatorGroup(MEMBERS, f"queue-{seed}", target=target, **options)
    params = gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=folder, checkpoint_every=4)

    def disturb(number):
        if number == num_rounds_to_live:
            os.kill(os.getpid(), signal.SIGKILL)
        elif number == 10 and start is start_task:
            kill_actor(group, rng)
        elif number % 11 == 7:
            params.load(folder)
        elif number % 11 == 5:
            group.discard()

    with params, gq.SyncReplicas(group, quorum, num_workers=num_workers, update=params) as sync:
        to_start = range(num_workers)
        for end in range(EPOCH_SIZE, NUM_BATCHES + 1, EPOCH_SIZE):
            while True:
                for index in to_start:
                    start(sync, index, rng.random())
                to_start = ()
                try:
                    for _ in sync.rounds(batches=end, timeout=TIMEOUT):
                        disturb(next(rounds))
                    break
                except gq.UnavailableError as error:
                    to_start = error.left
            assert params.num_batches >= end


def lead_threads(*arguments):
    lead("local", start_thread, *arguments)


def lead_processes(*arguments):
    with gq.Server() as server:
        lead(server, start_process, *arguments)
