"""Programs that fork while they hold handles to a server. `test_forks.py` runs each in its own process."""

import asyncio
import faulthandler
import gc
import multiprocessing
import os
import pickle
import signal
import sys
import threading

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TIMEOUT, wait_until

context = multiprocessing.get_context("fork")
WAYS = ["address", "server", "connect"]


def start(work, *arguments):
    def run_for_a_while():
        faulthandler.register(signal.SIGALRM, sys.__stderr__, chain=True)
        signal.alarm(int(TIMEOUT / 2))  # A hung child prints its traceback and exits.
        work(*arguments)

    process = context.Process(target=run_for_a_while)
    process.start()
    return process


def succeeds(*processes):
    for process in processes:
        process.join(TIMEOUT)
    assert [process.exitcode for process in processes] == [0] * len(processes)


def target_for(server, way):
    if way == "connect":
        gq.connect(server.address, b"key")
    return {"address": server.address, "server": server, "connect": None}[way]


def sparse(target, name=None, **options):
    return gq.SparseConditionalAccumulator("float32", (5, 1), name, target=target, **options)


def children_apply_while_the_parent_waits(server, target):
    acc, dense = sparse(target), gq.ConditionalAccumulator("float32", (20000,), target=target)
    group = gq.AccumulatorGroup(
        {"a": gq.SparseSpec("float32", (5, 1)), "b": gq.DenseSpec("float32", ())}, target=target
    )
    dense.apply_grad(np.full(20000, 2, "float32"))  # This gives the parent a buffer of shared memory.
    future = acc.submit_take(4)

    def work(value):
        for _ in range(2):
            assert acc.apply_grad(np.array([3]), np.full((1, 1), value, "float32"))
        assert dense.apply_grad(np.full(20000, value, "float32"))
        with group.worker(value) as worker:
            assert worker.apply({"a": ([1], [[value]]), "b": value})

    succeeds(start(work, 1), start(work, 3))
    assert future.result(TIMEOUT).values.tolist() == [[2]]
    assert set(dense.take_grad(3, timeout=0)) == {2}
    assert group.take(2, timeout=0)["b"] == 2


def child_makes_every_kind_of_call(server, target):
    acc = sparse(target, "emb")

    def work():
        assert not acc.closed
        assert "step 0" in repr(acc)
        others = [pickle.loads(pickle.dumps(acc)), sparse(target, "emb"), gq.attach("emb", target)]
        for other in [*others, server.accumulator("float32", (5, 1), "emb")]:
            other.apply_grad([0], [[1.0]])
        state = acc.state_dict()
        assert acc.take_grad(4, timeout=0).num_gradients == 4
        acc.load_state_dict(state)
        assert acc.submit_take(4).result(TIMEOUT).num_gradients == 4
        acc.load_state_dict(state)
        assert asyncio.run(acc.take_grad_async(4)).num_gradients == 4
        assert acc.publish() == acc.wait_published(1) == 1
        acc.close()
        with pytest.raises(gq.ClosedError):
            acc.num_accumulated()

    succeeds(start(work))
    assert (acc.closed, acc.published_step) == (False, 1)


def grandchildren_and_threads_attach_too(server, target):
    used, unused = sparse(target), sparse(target)

    def grandchild():
        threads = [threading.Thread(target=acc.apply_grad, args=([0], [[1.0]])) for acc in [used, unused] * 3]
        [thread.start() for thread in threads]
        [thread.join() for thread in threads]

    def child():
        used.apply_grad([0], [[1.0]])
        succeeds(start(grandchild))
        used.apply_grad([0], [[1.0]])

    succeeds(start(child))
    assert (used.num_accumulated(), unused.num_accumulated()) == (5, 3)


def replicas_train(server, target):
    table = gq.shared_table((5, 1), "float32")

    def update(gradient, step):
        table[gradient.indices] -= gradient.values

    def work(number):
        with sync, sync.worker(number) as worker:
            with pytest.raises(gq.InvalidArgumentError, match="only the chief can call run"):
                sync.run(1)
            for _ in worker:
                worker.apply(([0], [[number - table[0, 0]]]))
                if number == 2:
                    return  # This closes only the child's handle, and training continues.

    acc = sparse(target, expected_workers=3, max_per_worker=1)
    with gq.SyncReplicas(acc, "all", num_workers=3, update=update) as sync:
        processes = [start(work, number) for number in range(3)]
        assert sync.run(3, timeout=TIMEOUT) == 3
    succeeds(*processes)
    assert table[0, 0] == -5.5  # 0 - 1, - 1.5, - 3


def end_of_a_child_disturbs_nothing(server, target):
    acc = sparse(target, "emb")
    worker = acc.worker("parent")
    worker.apply_grad([0], [[1.0]])
    folder = os.path.dirname(server.address)

    for uses in (False, True):
        for ending in ("with", "drop", "kill"):
            if (child := os.fork()) == 0:
                if uses:
                    acc.worker("child").apply_grad([0], [[1.0]])
                if ending == "kill":
                    os.kill(os.getpid(), 9)
                if ending == "with":
                    with server, acc, worker:
                        pass
                del acc, worker
                gc.collect()
                sys.exit(7)  # This runs the callers' context managers and all exit handlers.
            assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == (-9 if ending == "kill" else 7)
    wait_until(lambda: gq.attach("emb", server).num_workers == 1)
    assert worker.apply_grad([0], [[1.0]])
    assert gq.attach("emb", server.address).take_grad(5, timeout=0).num_gradients == 5
    with pytest.raises(gq.InvalidArgumentError, match="another server"):
        gq.Server(checkpoint=os.path.join(folder, "kept"))
    assert any(name.startswith("emb") for name in os.listdir(os.path.join(folder, "kept")))


def workers_of_the_parent_are_refused_with_a_cure(server, target):
    acc = sparse(target, expected_workers=2, max_per_worker=1)
    sync = gq.SyncReplicas(acc, 2, num_workers=2, update=print)
    plain, replica = acc.worker(0), sync.worker(1)
    replica.apply(([0], [[1.0]]))  # The replica's next `begin` will block.

    def work():
        for call in plain.begin, lambda: plain.apply_grad([0], [[1.0]]), lambda: list(replica):
            with pytest.raises(gq.ClosedError, match=r"forked child.*call worker\(\d\) in the child"):
                call()
        replica.leave()
        assert acc.num_workers == 2
        assert acc.worker(0).apply_grad([0], [[3.0]])

    succeeds(start(work))
    assert acc.take_grad(2, timeout=0).values.tolist() == [[2]]


def closed_stays_closed(server, target):
    kept, before, after, by_child = sparse(target, "a"), sparse(target, "a"), sparse(target), sparse(target)
    before.close()
    is_closed = context.Event()

    def work():
        assert is_closed.wait(TIMEOUT)
        for acc in before, after:
            with pytest.raises(gq.ClosedError, match="has been closed"):
                acc.apply_grad([0], [[1.0]])
            assert (acc.closed, acc.close(for_all=True)) == (True, 0)
        by_child.close(for_all=True)

    process = start(work)
    after.close()
    is_closed.set()
    succeeds(process)
    assert (kept.closed, by_child.closed) == (False, True)


def forks_beside_busy_threads(server, target):
    acc, stop = sparse(target, reduction_type="SUM"), threading.Event()

    def busy():
        while not stop.is_set():
            with pickle.loads(pickle.dumps(acc)) as other:
                other.apply_grad([0], [[0.0]])
                acc.apply_grad([0], [[0.0]])

    thread = threading.Thread(target=busy)
    thread.start()
    try:
        succeeds(*[start(acc.apply_grad, [0], [[1.0]]) for _ in range(8)])
    finally:
        stop.set()
        thread.join()
    assert acc.take_grad(1).values.tolist() == [[8]]


PROGRAMS = [
    children_apply_while_the_parent_waits,
    child_makes_every_kind_of_call,
    grandchildren_and_threads_attach_too,
    replicas_train,
    end_of_a_child_disturbs_nothing,
    workers_of_the_parent_are_refused_with_a_cure,
    closed_stays_closed,
    forks_beside_busy_threads,
]


def run(program, way, folder):
    with gq.Server(os.path.join(folder, "socket"), authkey=b"key", checkpoint=os.path.join(folder, "kept")) as server:
        program(server, target_for(server, way))
