"""The server's memory budget (`max_bytes`), applies that wait for memory, and the cost of idle clients."""

import os
import signal
import time

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.targets import channel
from gradquorum.targets.server.client import session
from gradquorum.targets.server.client import state as client_state
from gradquorum.targets.server.client.apply import Sender
from gradquorum.targets.server.service.budget import MemoryBudget
from tests.support import TIMEOUT, accept, num_blocked, wait_until
from tests.targets.server.rows import ROWS, sparse
from tests.targets.server.running import exit_code, start_connected

LARGE_ROWS = np.ones((20_000, 4), np.float32)


def test_server_rejects_gradients_over_max_bytes_and_loses_nothing(tmp_path):
    with gq.Server(tmp_path / "server", max_bytes=100_000) as server:
        acc, other = sparse(server.address, compact=False), sparse(server.address)
        count = 0
        with pytest.raises(gq.ResourceExhaustedError):
            while count < 100:
                accept(acc, np.arange(1000), ROWS)
                count += 1
        assert 1 <= count < 10
        assert server._service.budget.held_bytes <= 100_000  # This includes the last gradient's source buffer.
        with pytest.raises(gq.ResourceExhaustedError):
            other.apply_grad(np.arange(1000), ROWS)
        assert acc.num_accumulated() == count
        taken = acc.take_grad(1, timeout=0)
        assert taken.num_gradients == count
        del taken
        accept(other, np.arange(1000), ROWS)
        with pytest.raises(gq.ResourceExhaustedError, match=r"the gradient alone exceeds max_bytes$"):
            other.apply_grad(np.arange(10_000), np.ones((10_000, *ROWS.shape[1:]), np.float32))


def test_server_max_bytes_must_be_an_integer():
    with gq.Server(max_bytes=np.int64(100)) as server:
        assert server._service.budget.max_bytes == 100
    with pytest.raises(gq.InvalidDTypeError, match="max_bytes: expected an integer, got 1000000000"):
        gq.Server(max_bytes=1e9)


def test_memory_borrowed_from_a_dead_client_counts_once(tmp_path):
    with gq.Server(tmp_path / "server", max_bytes=600_000) as server:
        service, rows = server._service, np.ones((9000, 4), np.float32)
        hosted = server.accumulator("float32", (None, 4), "emb", compact=False)
        accept(gq.attach("emb", server.address), np.arange(9000), rows)
        held = service.budget.held_bytes
        assert held > rows.nbytes
        session.session_of(server.address)._end(channel.BrokenChannel("as if it had died"))
        wait_until(lambda: not service.budget.peers, "the end of its connections")
        assert service.budget.held_bytes == held
        accept(gq.attach("emb", server.address), np.arange(9000), rows)
        assert hosted.take_grad(2, timeout=0).num_gradients == 2


def test_copied_ids_of_zero_copy_gradients_count_toward_the_budget(tmp_path):
    with gq.Server(tmp_path / "server") as server:
        acc = gq.SparseConditionalAccumulator("float32", (None, 1), target=server.address, compact=False)
        for _ in range(3):
            accept(acc, np.arange(20_000), np.ones((20_000, 1), np.float32))
        assert server._service.budget.held_bytes >= server._service.budget.memory.num_bytes + 3 * 20_000 * 8


def test_budget_counts_copies_in_addition_to_shared_buffers(server, run_thread):
    service, rows = server._service, np.ones((100_000, 4), np.float32)
    acc, other = (sparse(server.address, compact=False) for _ in range(2))
    run_thread(accept, other, np.arange(4000), rows[:4000]).result()
    copied = service.budget.held_bytes - service.budget.memory.num_bytes
    assert copied >= 4000 * (8 + 16)
    for size in (100_000, 1, 6000):  # The last gradient reuses the buffer of the first.
        accept(acc, np.arange(size), rows[:size])
        assert service.budget.held_bytes >= service.budget.memory.num_bytes + copied
        acc.take_grad(1)
        assert (
            service.budget.held_bytes >= service.budget.memory.num_bytes + copied
        )  # This also holds while the take can be retracted.


def test_gradient_arriving_during_memory_accounting_counts_once(server, monkeypatch):
    service, rows, calls = server._service, np.ones((20_000, 4), np.float32), []
    acc, all_rounds = sparse(server.address), service.registry.all
    for size in (20_000, 1):  # This leaves a buffer for the next gradient to reuse.
        accept(acc, np.arange(size), rows[:size])
        acc.take_grad(1)

    def all_rounds_later():
        calls.append(1)
        if len(calls) == 1:
            accept(acc, np.arange(20_000), rows)
        return all_rounds()

    monkeypatch.setattr(service.registry, "all", all_rounds_later)
    held = service.budget.held_bytes
    assert acc.num_accumulated() == 1
    assert held < 1.5 * service.budget.memory.num_bytes


@pytest.mark.parametrize(
    ("num_rows", "error"),
    [(20_000, gq.ResourceExhaustedError), (6000, gq.DeadlineExceededError)],
    ids=["never fits", "has no time"],
)
def test_apply_fails_at_once_if_waiting_for_pending_takes_cannot_help(tmp_path, monkeypatch, num_rows, error):
    looks = []
    monkeypatch.setattr(
        MemoryBudget, "retractable_since", property(lambda _: looks.append(1) or len(looks) // 20 * 1e99)
    )
    with gq.Server(tmp_path / "server", max_bytes=300_000) as server:
        acc = sparse(server.address, on_full="block", compact=False)
        accept(acc, np.arange(6000), LARGE_ROWS[:6000])
        with pytest.raises(error):
            acc.apply_grad(np.arange(num_rows), LARGE_ROWS[:num_rows], local_step=None, timeout=0)
    assert looks == []


def test_buffered_apply_resumes_after_a_take_on_another_accumulator(tmp_path, run_thread):
    with gq.Server(tmp_path / "server", max_bytes=800_000) as server:
        full, empty = (sparse(server.address, shared_name=name, on_full="block") for name in ("full", "empty"))
        accept(full, np.arange(20_000), LARGE_ROWS)
        take = run_thread(empty.take_grad, 1)
        wait_until(lambda: server._service.registry._accumulators["empty"].state._queue, "a waiting take")
        call = run_thread(empty.apply_grad, np.arange(20_000), LARGE_ROWS, timeout=TIMEOUT)
        wait_until(lambda: server._service.budget.waiting, "an apply that waits")
        full.take_grad(1)
        assert call.result()
        assert take.result().num_gradients == 1


def test_accumulator_dropped_in_the_server_process_frees_its_budget(tmp_path):
    with gq.Server(tmp_path / "server", max_bytes=800_000) as server:
        acc, dropped = sparse(server.address), sparse(server)
        accept(dropped, np.arange(20_000), LARGE_ROWS)
        del dropped
        accept(acc, np.arange(20_000), LARGE_ROWS)


@pytest.mark.parametrize("on_full", ["raise", "block"])
@pytest.mark.parametrize("size", [100, 20_000], ids=["inline", "borrowed"])
def test_stale_and_duplicate_gradients_need_no_budget(tmp_path, on_full, size):
    rows = np.ones((size, 4), np.float32)
    with gq.Server(tmp_path / "server", max_bytes=size * 30) as server:
        acc = sparse(server.address, on_full=on_full)
        acc.set_global_step(2)
        gradient = np.arange(size), rows
        accept(acc, *gradient, worker=1, sequence=0)
        again = acc.apply_grad(*gradient, local_step=2, worker=1, sequence=0, timeout=TIMEOUT)
        late = acc.apply_grad(*gradient, local_step=1, worker=1, sequence=1, timeout=TIMEOUT)
        assert (again.status, late.status) == (gq.ApplyStatus.DUPLICATE, gq.ApplyStatus.STALE)
        with pytest.raises((gq.ResourceExhaustedError, gq.DeadlineExceededError)):
            acc.apply_grad(*gradient, local_step=2, worker=1, sequence=2, timeout=0)


@pytest.mark.slow
def test_polling_for_memory_does_not_scale_with_blocked_applies(tmp_path, monkeypatch, run_thread):
    rows, looks, recall = np.ones((20_000, 4), np.float32), [], MemoryBudget.recall
    with gq.Server(tmp_path / "server", max_bytes=800_000) as server:
        acc = sparse(server.address, on_full="block")
        accept(acc, np.arange(20_000), rows)
        calls = [run_thread(acc.apply_grad, np.arange(20_000), rows, local_step=None) for _ in range(12)]
        wait_until(lambda: len(server._service.budget.waiting) == 12, "applies that wait")
        monkeypatch.setattr(MemoryBudget, "recall", lambda budget: looks.append(1) or recall(budget))
        began = time.monotonic()
        time.sleep(0.5)
        num_turns = (time.monotonic() - began) / 0.05
        assert len(looks) < 4 * num_turns  # The applies do not each poll.
        count = 0
        while count < 13:
            count += acc.take_grad(1, timeout=TIMEOUT).num_gradients
        assert all(call.result() for call in calls)


@pytest.mark.parametrize("closed", ["handle", "server"])
def test_close_cancels_an_apply_waiting_for_server_memory(tmp_path, run_thread, closed):
    with gq.Server(tmp_path / "server", max_bytes=800_000) as server:
        acc = sparse(server.address, on_full="block")
        accept(acc, np.arange(20_000), LARGE_ROWS)
        call = run_thread(acc.apply_grad, np.arange(20_000), LARGE_ROWS, local_step=None)
        wait_until(lambda: server._service.budget.waiting, "an apply that waits")
        (acc if closed == "handle" else server).close()
        assert isinstance(call.error(), gq.CancelledError)


def test_apply_interrupted_while_waiting_for_server_memory_never_counts(tmp_path, run_thread):
    with gq.Server(tmp_path / "server", max_bytes=1_000_000) as server:
        service, acc = server._service, sparse(server.address, on_full="block")
        accept(acc, np.arange(1000), ROWS)
        service.budget.recall()
        service.budget.max_bytes = service.budget.held_bytes

        def interrupt():
            wait_until(lambda: service.budget.waiting, "an apply that waits")
            os.kill(os.getpid(), signal.SIGINT)

        call = run_thread(interrupt)
        with pytest.raises(KeyboardInterrupt):
            acc.apply_grad([0], ROWS[:1], local_step=None)
        call.result()
        assert acc.take_grad(1).num_gradients == 1
        wait_until(lambda: not service.budget.waiting, "the end of the wait")
        accept(acc, [0], ROWS[:1], timeout=TIMEOUT)  # The take has freed enough memory.
        assert acc.num_accumulated() == 1


@pytest.mark.slow
def test_buffers_cached_by_idle_connections_are_reclaimed_for_a_blocked_apply(tmp_path, run_thread):
    with gq.Server(tmp_path / "server", max_bytes=1_200_000) as server:
        acc = sparse(server.address, on_full="block")

        def work():
            return sum(bool(acc.apply_grad(np.arange(20_000), LARGE_ROWS, local_step=None)) for _ in range(10))

        calls = [run_thread(work) for _ in range(4)]
        count = 0
        while count < 40:
            count += acc.take_grad(1, timeout=TIMEOUT).num_gradients
        assert [call.result() for call in calls] == [10] * 4


@pytest.mark.parametrize("on_full", ["raise", "block"])
def test_buffer_cached_by_an_idle_worker_does_not_starve_others(tmp_path, on_full):
    with gq.Server(tmp_path / "server", max_bytes=1_000_000) as server:
        acc = sparse(server.address, on_full=on_full)
        for size in (20_000, 1):  # The second reply tells the client that the first buffer is free.
            accept(acc, np.arange(size), LARGE_ROWS[:size])
            assert acc.take_grad(1).num_gradients == 1
        idle = session.session_of(server.address).check_out()
        assert [len(memory) for memory in idle.free.values()] == [server._service.budget.held_bytes]
        accept(acc, np.arange(20_000), LARGE_ROWS, timeout=TIMEOUT)
        session.session_of(server.address).check_in(idle)
        assert acc.take_grad(1).num_gradients == 1
        accept(acc, np.arange(20_000), LARGE_ROWS, timeout=TIMEOUT)  # This connection's buffer was reclaimed.
        np.testing.assert_array_equal(acc.take_grad(1).values, LARGE_ROWS)


def test_zero_copy_gradient_needs_no_memory_beyond_its_buffer(tmp_path, monkeypatch):
    rows, offered, offer = np.ones((20_000, 4), np.float32), [], Sender._offer
    monkeypatch.setattr(Sender, "_offer", lambda *arguments: offered.append(1) or offer(*arguments))
    with gq.Server(tmp_path / "server", max_bytes=1_200_000) as server:  # Two buffers fit.
        acc = sparse(server.address)
        for _ in range(5):
            accept(acc, np.arange(20_000), rows)
            acc.take_grad(1)
    assert len(offered) == 5  # No gradient was resent.


@pytest.mark.parametrize("size", [2000, 20_000], ids=["copied", "borrowed"])
def test_gradient_is_resent_if_its_buffer_is_reclaimed_during_the_write(server, monkeypatch, size):
    acc, rows = sparse(server.address), np.arange(4.0 * size, dtype=np.float32).reshape(size, 4)
    for count in (size, 1):
        accept(acc, np.arange(count), rows[:count])
        acc.take_grad(1)
    offered, offer = [], Sender._offer

    def offer_too_late(sender, connection, options, parts, buffer, inline):
        if not offered:
            server._service.budget.recall()
        offered.append(buffer)
        return offer(sender, connection, options, parts, buffer, inline)

    monkeypatch.setattr(Sender, "_offer", offer_too_late)
    accept(acc, np.arange(size), rows)
    assert len(offered) == 2
    assert offered[0] != offered[1]
    taken = acc.take_grad(1)
    assert taken.num_gradients == 1
    np.testing.assert_array_equal(taken.values, rows)


def test_state_is_resent_if_its_buffer_is_reclaimed_during_the_write(server, monkeypatch):
    acc = sparse(server.address, compact=False)
    for _ in range(2):
        accept(acc, np.arange(1000), ROWS)
    state, calls = acc.state_dict(), []
    acc.take_grad(2)
    accept(acc, np.arange(4000), np.ones((4000, 4), np.float32))  # This leaves a large enough buffer.
    acc.take_grad(1)
    write = client_state.write

    def write_too_late(memory, arrays):
        write(memory, arrays)
        if not calls:
            server._service.budget.recall()
        calls.append(len(memory))

    monkeypatch.setattr(client_state, "write", write_too_late)
    acc.load_state_dict(state)
    assert acc.num_accumulated() == 2
    assert len(calls) == 2


def test_apply_succeeds_if_a_take_becomes_final_during_the_budget_check(tmp_path, monkeypatch, run_thread):
    rows, held_bytes = np.ones((20_000, 4), np.float32), MemoryBudget.held_bytes
    with gq.Server(tmp_path / "server", max_bytes=800_000) as server:
        acc, looks = sparse(server.address), []

        def look_late(budget):
            held = held_bytes.fget(budget)
            looks.append(held)
            if len(looks) == 3:  # This is the last check before the decision.
                wait_until(lambda: budget.retractable_since == float("inf"), "a round that is final")
            return held

        accept(acc, np.arange(20_000), rows)
        acc.take_grad(1)
        monkeypatch.setattr(MemoryBudget, "held_bytes", property(look_late))
        assert run_thread(acc.apply_grad, np.arange(20_000), rows, local_step=None).result()
        assert len(looks) > 3


def test_nonblocking_apply_over_budget_raises_despite_continuous_takes(tmp_path, monkeypatch, run_thread):
    monkeypatch.setattr(MemoryBudget, "retractable_since", property(lambda _: time.monotonic() - 0.1))
    with gq.Server(tmp_path / "server", max_bytes=800_000) as server:
        acc = sparse(server.address)
        accept(acc, np.arange(20_000), LARGE_ROWS)
        assert isinstance(run_thread(acc.apply_grad, np.arange(20_000), LARGE_ROWS).error(), gq.ResourceExhaustedError)


def test_apply_succeeds_if_another_apply_disconnects_during_the_budget_check(tmp_path, monkeypatch, run_thread):
    rows, expects_gradients = np.ones((19_000, 4), np.float32), MemoryBudget._expects_gradients
    with gq.Server(tmp_path / "server", max_bytes=1_200_000) as server:
        service, acc = server._service, sparse(server.address, on_full="block")
        accept(acc, np.arange(19_000), rows)
        take = run_thread(acc.take_grad, 2)
        wait_until(lambda: service.registry.all()[0].state._queue, "a waiting take")
        other = session.session_of(server.address).check_out()
        acc._client._sender.buffer(other, rows.nbytes, ApplyOptions(None))
        held = service.budget.held_bytes

        def look_late(self, room):
            other.channel.close()
            wait_until(lambda: service.budget.held_bytes < held, "the end of the other one")
            return expects_gradients(self, room)

        monkeypatch.setattr(MemoryBudget, "_expects_gradients", look_late)
        accept(acc, np.arange(19_000), rows)
        assert take.result().num_gradients == 2


@pytest.mark.slow
@pytest.mark.parametrize("on_full", ["raise", "block"])
def test_load_state_dict_waits_for_the_memory_of_a_recent_take(tmp_path, run_thread, on_full):
    with gq.Server(tmp_path / "server", max_bytes=1_000_000) as server:
        acc, other = (sparse(server.address, on_full=on_full) for _ in range(2))
        accept(acc, np.arange(20_000), LARGE_ROWS)
        state = acc.state_dict()
        acc.take_grad(1)
        run_thread(other.load_state_dict, state).result()
        assert other.num_accumulated() == 1
        with pytest.raises(gq.ResourceExhaustedError):
            acc.load_state_dict(state)


@pytest.mark.parametrize("size", [1000, 4000, 20_000])
@pytest.mark.parametrize("quorum", [1, 3])
def test_no_apply_is_rejected_if_the_budget_fits_a_quorum(tmp_path, run_thread, size, quorum):
    rows, sizes = np.ones((size, 4), np.float32), [size, 1, size, size // 2, 100, size]
    needed = 30 * size * (1 if size == 20_000 else 2)  # Small gradients are copied.
    with gq.Server(tmp_path / "server", max_bytes=needed * (quorum + 1)) as server:
        acc = sparse(server.address, on_full="block", compact=False)

        def work():
            return sum(bool(acc.apply_grad(np.arange(n), rows[:n], local_step=None)) for n in sizes)

        calls = [run_thread(work) for _ in range(7)]
        count = 0
        while count < 42:
            count += acc.take_grad(min(quorum, 42 - count), timeout=TIMEOUT).num_gradients
        assert [call.result() for call in calls] == [6] * 7


def test_take_becomes_final_although_the_taker_keeps_sending_requests(tmp_path):
    with gq.Server(tmp_path / "server") as server:
        acc = sparse(server.address)
        accept(acc, [0], ROWS[:1])
        acc.take_grad(1)
        wait_until(
            lambda: acc.num_accumulated() == 0 and server._service.budget.retractable_since == float("inf"),
            "a round that is final",
        )


def test_buffered_apply_waits_until_a_take_frees_memory(server, run_thread):
    acc = sparse(server.address, max_bytes=100_000, on_full="block", compact=False)
    for _ in range(4):
        accept(acc, np.arange(1000), ROWS)
    call = run_thread(acc.apply_grad, np.arange(1000), ROWS, local_step=None)
    wait_until(lambda: num_blocked(acc) == 1, "a blocked apply")
    assert acc.take_grad(4, timeout=0).num_gradients == 4
    assert call.result().step == 1


@pytest.mark.parametrize("size", [100, 20_000], ids=["inline", "borrowed"])
def test_apply_has_one_timeout_for_the_server_and_accumulator_budgets(monkeypatch, size):
    def wait_until_it_is_late(self, peer, hosted, handle, num_bytes, deadline, options):
        deadline.at = 0.0

    with gq.Server() as server:
        acc = sparse(server.address, on_full="block", max_bytes=481_000, compact=False, engine="reference")
        accept(acc, np.arange(20_000), LARGE_ROWS)
        monkeypatch.setattr(MemoryBudget, "wait", wait_until_it_is_late)
        began = time.monotonic()
        with pytest.raises(gq.DeadlineExceededError):
            acc.apply_grad(np.arange(size), LARGE_ROWS[:size], local_step=None, timeout=20.0)
        assert time.monotonic() - began < 10


def be_idle_clients(connection, address, shared_name, number):
    """Fork many clients that each apply once, and then wait for a step that is never published."""
    children = []
    for _ in range(number):
        here, there = os.pipe()
        child = os.fork()
        if not child:
            try:
                acc = gq.attach(shared_name, address)
                acc.apply_grad([0], [[1.0]], local_step=None)
                os.write(there, b".")
                acc.wait_published(2**62)
            finally:
                os._exit(1)
        os.close(there)
        assert os.read(here, 1) == b"."
        os.close(here)
        children.append(child)
    connection.send("ready")
    connection.recv()
    for child in children:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


@pytest.mark.long
@pytest.mark.slow
def test_200_idle_clients_use_little_cpu_time(server, name):
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), name, target=server.address)
    process, connection = start_connected(be_idle_clients, server.address, name, 200, method="spawn")
    assert connection.poll(300)
    assert connection.recv() == "ready"
    assert acc.num_accumulated() == 200
    used, until = time.process_time(), time.monotonic() + 1.0
    while time.monotonic() < until:
        time.sleep(0.5)
    assert time.process_time() - used < 0.5
    connection.send(None)
    assert exit_code(process) == 0
    acc.close(for_all=True)
