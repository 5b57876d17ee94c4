"""A server holds the reply to an apply with `wait=True`: deaths, Ctrl-C, saves and memory."""

import os
import signal
import time

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.targets.server.service import apply, peer, service, waits
from tests.loops import ROW, record_calls, wait_for_workers
from tests.support import TIMEOUT, accept, assert_rows, num_blocked, servers, wait_until
from tests.targets.server import children, keeping
from tests.targets.server.rows import ROWS, sparse
from tests.targets.server.running import exit_code, hear, kill, start, start_connected

LARGE = np.arange(20_000), np.ones((20_000, 4), np.float32)
"""A gradient of 480 kB, which travels in shared memory."""


@pytest.fixture
def serve(tmp_path, monkeypatch, run_thread):
    """Return a function that starts a server. It is closed before the test's threads are joined."""
    started = []

    def start_server(**options):
        started.append(gq.Server(tmp_path / "server", **options))
        monkeypatch.setitem(servers, started[-1].address, started[-1])
        return started[-1]

    yield start_server
    for server in started:
        server.close()


@pytest.mark.parametrize("is_taken", [False, True], ids=["in the round", "already taken"])
def test_retry_after_ctrl_c_during_the_wait_counts_once(server, run_thread, is_taken):
    acc = keeping.sparse(server, None)
    worker = acc.worker(0)

    def interrupt():
        wait_for_workers(acc)
        os.kill(os.getpid(), signal.SIGINT)

    with pytest.raises(KeyboardInterrupt):
        run_thread(interrupt)
        worker.apply_grad(*ROW, wait=True)
    assert worker.sequence == 0
    if is_taken:
        assert_rows(acc.take_grad(1, timeout=TIMEOUT), [1], [1])
    retry = worker.apply_grad(*ROW, wait=True, timeout=0.01)
    if not is_taken:
        assert_rows(acc.take_grad(1, timeout=TIMEOUT), [1], [1])
    acc.publish()
    assert (retry.status, retry.first_status) == (gq.ApplyStatus.DUPLICATE, gq.ApplyStatus.ACCEPTED)
    assert (acc.num_accumulated(), next(iter(worker))) == (0, 1)


def test_death_of_the_server_during_the_wait_leaves_the_outcome_unknown(tmp_path, run_thread):
    address = str(tmp_path / "server")
    process, pipe = start_connected(children.core, address)
    with pipe:
        assert hear(pipe) == "ready"
        acc = gq.SparseConditionalAccumulator("float32", (5, 1), target=address)
        worker = acc.worker(0)
        call = run_thread(worker.apply_grad, *ROW, wait=True)
        wait_until(lambda: acc.num_accumulated() == 1)
        kill(process)
    assert isinstance(call.error(), gq.UnavailableError)
    assert (call.error().outcome_known, worker.sequence) == (False, 0)


def test_close_of_the_server_does_not_hide_the_receipt(serve, run_thread):
    server = serve()
    acc = keeping.sparse(server)
    worker = acc.worker(0)
    call = run_thread(lambda: [worker.apply_grad(*ROW, wait=True).status for _ in worker])
    wait_for_workers(acc)
    server.close()
    assert call.result() == [gq.ApplyStatus.ACCEPTED]


def test_gradient_is_saved_before_the_wait_and_its_retry_counts_once(serve, folder, run_thread, monkeypatch):
    monkeypatch.setattr(service, "_SAVE_INTERVAL_SECONDS", keeping.LATE)
    acc = keeping.sparse(serve(checkpoint=folder, checkpoint_every=0))
    call = run_thread(acc.worker(0).apply_grad, *ROW, wait=True)
    wait_for_workers(acc)
    with keeping.after_a_crash_now(folder) as other:
        again = keeping.sparse(other)
        assert again.apply_grad(*ROW, worker=0, sequence=0).status is gq.ApplyStatus.DUPLICATE
        assert_rows(again.take_grad(1, timeout=0), [1], [1])
    acc.close()
    assert call.result()


def test_death_of_a_waiting_worker_is_noticed_without_a_heartbeat(serve, monkeypatch):
    monkeypatch.setattr(waits, "HEARTBEAT_SECONDS", keeping.LATE)
    server = serve()
    acc = keeping.sparse(server, expected_workers=2, max_per_worker=1)
    process = start(children.loop_over_steps, server.address, "emb", 0)
    wait_for_workers(acc)
    kill(process)
    wait_until(lambda: acc.num_workers == 0, "the end of the worker")
    wait_for_workers(acc, 0)
    assert_rows(acc.take_grad(1, timeout=0), [0], [1])


@pytest.mark.slow
def test_every_step_has_each_worker_once_although_workers_are_killed(server, name):
    acc, rng = keeping.sparse(server, name, reduction_type="SUM", max_per_worker=1), np.random.default_rng(0)
    processes = [start(children.loop_over_steps, server.address, name, index) for index in range(3)]

    def replace(index):
        kill(processes[index])
        processes[index] = start(children.loop_over_steps, server.address, name, index)

    for step in range(12):
        if step % 3 == 0:  # The worker is sending its gradient, or waiting.
            replace(int(rng.integers(3)))
        taken = acc.take_grad(3, timeout=TIMEOUT)
        assert (taken.step, sorted(taken.workers), taken.values.item()) == (step, [0, 1, 2], 3)
        acc.publish()
    wait_until(lambda: acc.num_accumulated() == 3)
    acc.close(for_all=True)
    assert [exit_code(process) for process in processes] == [0] * 3


def test_heartbeats_go_on_during_the_wait(serve, run_thread, monkeypatch):
    for module in (service, peer, waits):
        monkeypatch.setattr(module, "HEARTBEAT_SECONDS", 0.01)
    acc, beats, send = keeping.sparse(serve()), [], peer.Channel.send_at_once

    def counting(self, data, *seconds):
        beats.append(data)
        return send(self, data, *seconds)

    calls = record_calls(monkeypatch)
    call = run_thread(acc.worker(0).apply_grad, *ROW, wait=True)
    wait_for_workers(acc)
    monkeypatch.setattr(peer.Channel, "send_at_once", counting)
    wait_until(lambda: beats.count(peer._HEARTBEAT) >= 3, "three heartbeats")
    acc.take_grad(1, timeout=TIMEOUT)
    acc.publish()
    assert call.result()
    assert calls[call._thread] == ["Apply"]


@pytest.mark.parametrize("is_stale", [False, True], ids=["taken", "stale"])
def test_held_reply_keeps_no_shared_memory_from_other_applies(serve, run_thread, is_stale):
    server = serve(max_bytes=800_000)
    acc = sparse(server.address, shared_name="emb", on_full="block")
    worker = acc.worker(0)
    worker.begin()
    acc.set_global_step(int(is_stale))
    held = run_thread(worker.apply_grad, *LARGE, wait=True)
    wait_for_workers(acc)
    if not is_stale:
        acc.take_grad(1, timeout=TIMEOUT)
    accept(acc, *LARGE, timeout=TIMEOUT)
    assert held.running
    np.testing.assert_array_equal(acc.take_grad(1, timeout=TIMEOUT).values, LARGE[1])
    acc.publish()
    assert bool(held.result()) is not is_stale
    assert next(iter(worker)) == 2
    assert worker.apply_grad(LARGE[0], 2 * LARGE[1], timeout=TIMEOUT)  # This reuses the connection of the held reply.
    np.testing.assert_array_equal(acc.take_grad(1, timeout=TIMEOUT).values, 2 * LARGE[1])


def test_stuck_apply_raises_although_a_reply_is_held(serve, run_thread):
    acc = sparse(serve(max_bytes=800_000).address, shared_name="emb", on_full="block")
    run_thread(acc.worker(0).apply_grad, *LARGE, wait=True)
    wait_for_workers(acc)
    run_thread(acc.take_grad, 2)
    with pytest.raises(gq.ResourceExhaustedError):
        acc.apply_grad(*LARGE, timeout=TIMEOUT)


def test_wait_for_memory_counts_toward_the_timeout_of_the_hold(serve, run_thread, monkeypatch):
    acc = sparse(serve().address, max_bytes=40_000, on_full="block")
    ids, hour, left = np.arange(1000), 3600.0, []
    accept(acc, ids, ROWS)
    call = run_thread(acc.worker(0).apply_grad, ids + 1000, ROWS, wait=True, timeout=hour)
    wait_until(lambda: num_blocked(acc) == 1)
    monkeypatch.setattr(apply, "monotonic", lambda: time.monotonic() + hour)
    monkeypatch.setattr(
        apply, "wait_for_step", lambda *arguments: left.append(arguments[-1].deadline.timeout) or (1, 0)
    )
    acc.discard()
    assert call.result()
    assert left == [0]
