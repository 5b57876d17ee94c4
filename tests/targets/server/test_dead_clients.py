"""What happens to rounds, memory and the other workers when a taker or a worker dies."""

import contextlib
import signal

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.targets import channel
from gradquorum.targets.server.client import session
from gradquorum.targets.server.service.registry import AccumulatorRegistry
from tests.support import TIMEOUT, accept, wait_for_waiters, wait_until
from tests.targets.server import children
from tests.targets.server.rows import ROWS, sparse
from tests.targets.server.running import exit_code, hear, kill, start, start_connected


@pytest.mark.parametrize("num_rows", [1, 1000], ids=["small", "large"])
def test_round_is_redelivered_if_the_taker_dies_before_acknowledging(server, name, num_rows):
    acc = sparse(server.address, shared_name=name)
    accept(acc, np.arange(num_rows), ROWS[:num_rows])
    assert exit_code(start(children.take_and_die, server.address, name, "Acknowledge")) == -signal.SIGKILL
    wait_until(lambda: acc.num_undelivered == 1, "the round of the dead")
    assert (acc.global_step, acc.num_accumulated()) == (1, 0)
    accept(acc, [0], np.full((1, 4), 9, np.float32))
    taken = acc.take_grad(5, timeout=0)  # A redelivery ignores the requested quorum.
    assert (taken.num_gradients, taken.step, acc.global_step) == (1, 0, 1)
    np.testing.assert_array_equal(taken.values, ROWS[:num_rows])
    assert acc.take_grad(1, timeout=0).values[0, 0] == 9


@pytest.mark.parametrize("seconds", [0.0, 0.3], ids=["at once", "after a while"])
@pytest.mark.parametrize("how", ["blocking", "future"])
def test_round_is_redelivered_if_the_taker_dies_before_reading_the_ack_reply(server, name, how, seconds):
    acc = sparse(server.address, shared_name=name)
    accept(acc, [0], ROWS[:1])
    assert exit_code(start(children.take_and_die_unanswered, server.address, name, how, seconds)) == -signal.SIGKILL
    wait_until(lambda: acc.num_undelivered == 1, "the round of the dead")
    np.testing.assert_array_equal(acc.take_grad(1, timeout=0).values, ROWS[:1])


def test_round_is_not_redelivered_if_the_taker_dies_after_the_take_returned(tmp_path):
    with gq.Server(tmp_path / "server") as server:
        acc = server.accumulator("float32", (5, 1), "emb")
        accept(acc, [0], [1.0])
        assert exit_code(start(children.take_then_die, server.address, "emb")) == -signal.SIGKILL
        wait_until(lambda: not server._service.budget.peers, "the end of its connections")
        assert (acc.global_step, acc.num_undelivered) == (1, 0)


def test_round_of_a_killed_taker_outlives_the_last_worker(tmp_path):
    with gq.Server(tmp_path / "server") as server:
        with server.accumulator("float32", (5, 1), "emb"):
            worker, connection = start_connected(children.be_worker, server.address, "emb", "w")
            assert hear(connection) == "joined"
        connection.send("apply")
        assert hear(connection) == 0
        assert exit_code(start(children.take_and_die, server.address, "emb", "Acknowledge")) == -signal.SIGKILL
        wait_until(lambda: len(server._service.budget.peers) == 2, "the end of the taker's connections")
        connection.send(None)
        assert exit_code(worker) == 0
        wait_until(lambda: not server._service.budget.peers, "the end of the worker's connections")
        assert server.accumulator("float32", (5, 1), "emb").take_grad(1, timeout=0).workers == ("w",)


def test_gradients_discarded_with_an_unclosed_handle_are_logged(server, caplog):
    accept(sparse(server.address, shared_name="dropped"), [0], ROWS[:1])
    logged = "1 gradients were discarded: the last handle on the accumulator 'dropped' was dropped"
    wait_until(lambda: logged in caplog.text, "a line in the log")


def test_failed_acknowledgment_is_logged_and_the_round_is_redelivered(server, name, monkeypatch, caplog):
    acc = sparse(server.address, shared_name=name)
    other, connection = start_connected(children.be_worker, server.address, name, "w")
    assert hear(connection) == "joined"  # The worker keeps the accumulator alive after our session ends.
    accept(acc, [0], ROWS[:1])
    send = session.Session.send

    def breaking(self, connection, message):
        if type(message).__name__ == "Acknowledge":
            connection.channel.shut_down()
        send(self, connection, message)

    monkeypatch.setattr(session.Session, "send", breaking)
    np.testing.assert_array_equal(acc.take_grad(1).values, ROWS[:1])
    assert "could not acknowledge the merged gradients" in caplog.text
    monkeypatch.undo()
    again = sparse(server.address, shared_name=name)
    np.testing.assert_array_equal(again.take_grad(1, timeout=TIMEOUT).values, ROWS[:1])
    kill(other)


@pytest.mark.parametrize("num_dropped", [0, 1])
def test_round_is_not_lost_if_a_signal_handler_calls_the_server_and_raises(server, name, monkeypatch, num_dropped):
    acc = sparse(server.address, shared_name=name)
    others = [sparse(server.address) for _ in range(num_dropped)]
    accept(acc, [0], ROWS[:1])
    check_in, asked = session.Session.check_in, []

    def interrupted(self, connection):
        check_in(self, connection)
        monkeypatch.undo()
        others.clear()  # The dropped handles are released before the next request.
        asked.append((acc.num_accumulated(), acc.global_step))
        raise KeyboardInterrupt

    monkeypatch.setattr(session.Session, "check_in", interrupted)
    with pytest.raises(KeyboardInterrupt):
        acc.take_grad(1)
    assert asked == [(0, 1)]
    np.testing.assert_array_equal(acc.take_grad(1, timeout=0).values, ROWS[:1])


def test_next_take_proceeds_when_a_waiting_taker_is_killed(server, name, run_thread):
    acc = sparse(server.address, shared_name=name)
    process = start(children.take_and_die, server.address, name, "none")
    wait_for_waiters(acc, 1)
    next_take = run_thread(acc.take_grad, 1)
    wait_for_waiters(acc, 2)
    kill(process)
    accept(acc, [0], ROWS[:1])
    assert next_take.result().num_gradients == 1
    assert acc.num_undelivered == 0


@pytest.mark.parametrize("num_rows", [1, 1000], ids=["small", "large"])
def test_worker_killed_between_copy_and_commit_adds_nothing_and_leaks_nothing(server, name, num_rows):
    acc = sparse(server.address, shared_name=name)
    before = server._service.budget.held_bytes
    process = start(children.apply_and_die, server.address, name, num_rows, "Apply")
    assert exit_code(process) == -signal.SIGKILL
    wait_until(lambda: server._service.budget.held_bytes == before, "the memory")
    assert (acc.num_accumulated(), acc.global_step) == (0, 0)


def test_restarted_worker_continues_after_the_last_sequence(server, name):
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), name, target=server.address)
    for life in (1, 2, 3):
        process = start(children.apply_numbered, server.address, name, "w", 5)
        assert exit_code(process) == -signal.SIGKILL
        assert acc.last_sequence("w") == 5 * life - 1
    again = acc.apply_grad([0], [[1.0]], local_step=None, worker="w", sequence=14)
    assert (again.status, again.first_status) == (gq.ApplyStatus.DUPLICATE, gq.ApplyStatus.ACCEPTED)
    assert acc.take_grad(15, timeout=0).num_gradients == 15


def test_apply_racing_with_session_cleanup_does_not_revive_the_worker(tmp_path, monkeypatch):
    with gq.Server(tmp_path / "server") as server:
        kept = server.accumulator("float32", (5, 1), "emb")
        acc = gq.attach("emb", server.address)
        accept(acc, [0], [1.0], worker="w")
        (joined,) = server._service.sessions._sessions.values()
        hosted, handle = joined.get(0)
        steps = []

        def apply_around(name):
            step = getattr(AccumulatorRegistry, name)

            def stepping(*arguments):
                for call in (judge, lambda: step(*arguments), judge):
                    call()
                steps.append(name)

            monkeypatch.setattr(AccumulatorRegistry, name, stepping)

        def judge():
            with contextlib.suppress(gq.ClosedError):
                hosted.state.join(handle, "w")

        apply_around("close_for_dead_client")
        apply_around("end_lease")
        session.session_of(server.address)._end(channel.BrokenChannel("as if it had died"))
        wait_until(lambda: len(steps) == 2, "the end of the session")
        assert kept.num_workers == 0


def test_take_raises_as_soon_as_too_many_workers_are_killed(server, name, run_thread):
    acc = gq.SparseConditionalAccumulator(
        "float32", (5, 1), name, target=server.address, expected_workers=4, max_per_worker=1
    )
    workers = [start_connected(children.be_worker, server.address, name, number) for number in range(4)]
    for _, connection in workers:
        assert hear(connection) == "joined"
    take = run_thread(acc.take_grad, 3)
    wait_for_waiters(acc, 1)
    kill(workers[0][0])
    wait_until(lambda: acc.num_workers == 3, "a death that is noticed")
    assert take.running
    kill(workers[2][0])
    error = take.error()
    assert isinstance(error, gq.UnavailableError)
    assert (error.live, error.needed, set(error.left)) == (2, 3, {0, 2})
    for number in (1, 3):  # The surviving workers continue.
        workers[number][1].send("apply")
        assert hear(workers[number][1]) == 0
        workers[number][1].send(None)
        assert exit_code(workers[number][0]) == 0
    assert acc.take_grad(2, timeout=0).num_gradients == 2


def test_joining_as_a_worker_active_in_another_process_is_logged(server, name, caplog):
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), name, target=server.address)
    process, connection = start_connected(children.be_worker, server.address, name, 0)
    assert hear(connection) == "joined"
    acc.worker(1)
    assert not caplog.records
    acc.worker(0)
    assert "worker 0 is already active on another connection" in caplog.text
    caplog.clear()
    acc.worker(0)  # Rejoining from the same process is not logged.
    assert not caplog.records
    kill(process)


@pytest.mark.parametrize(("reads_position", "num_live"), [(True, 1), (False, 0)], ids=["late restart", "giving up"])
def test_late_restart_without_batches_does_not_finish_its_namesake(server, name, reads_position, num_live):
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), name, target=server.address)
    process, connection = start_connected(children.be_worker, server.address, name, 0)
    assert hear(connection) == "joined"
    with acc.worker(0) as worker:
        if reads_position:
            assert worker.position == 0
    assert acc.num_workers == num_live
    kill(process)


def test_late_restart_that_joins_first_does_not_finish_its_namesake(server, name):
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), name, target=server.address)
    with acc.worker(0) as late:
        assert late.position == 0
        process, connection = start_connected(children.be_worker, server.address, name, 0)
        assert hear(connection) == "joined"
        connection.send("apply")
        hear(connection)
    assert acc.num_workers == 1
    kill(process)


def test_worker_raises_if_another_process_keeps_applying_under_its_name(server, name):
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), name, "sum", "SUM", target=server.address)
    process, connection = start_connected(children.be_worker, server.address, name, 0)
    assert hear(connection) == "joined"
    worker = acc.worker(0)

    def apply_there():
        connection.send("apply")
        hear(connection)

    apply_there()
    assert worker.apply_grad([0], [[100.0]])  # That may have been the last gradient of a predecessor.
    apply_there()
    with pytest.raises(gq.InvalidArgumentError, match=r"another process is applying .* was not applied"):
        worker.apply_grad([0], [[100.0]])
    kill(process)
    assert worker.apply_grad([0], [[100.0]])
    assert acc.take_grad(4, timeout=0).values.item() == 202


def test_new_chief_logs_how_to_stop_the_workers_of_a_killed_chief(server, name, caplog):
    spec = dict(target=server.address, expected_workers=1, max_per_worker=1)
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), name, **spec)
    gq.SyncReplicas(acc, 1, num_workers=1, update=print)
    assert not caplog.records
    process, connection = start_connected(children.be_worker, server.address, name, 0)
    assert hear(connection) == "joined"
    gq.SyncReplicas(acc, 1, num_workers=1, update=print)  # This handle predates the worker, so nothing is logged.
    assert not caplog.records
    gq.SyncReplicas(gq.SparseConditionalAccumulator("float32", (5, 1), name, **spec), 1, num_workers=1, update=print)
    assert "1 workers were here before this chief" in caplog.text
    assert "close(for_all=True)" in caplog.text
    gq.attach(name, server.address).close(for_all=True)
    gq.SyncReplicas(gq.SparseConditionalAccumulator("float32", (5, 1), name, **spec), 1, num_workers=1, update=print)
    assert len(caplog.records) == 1
    kill(process)


def test_unnamed_accumulator_is_freed_when_its_process_dies(tmp_path):
    with gq.Server(tmp_path / "server") as server:
        accs = [sparse(server.address), sparse(server.address, shared_name="emb")]
        for acc in accs:
            accept(acc, np.arange(1000), ROWS)
        session.session_of(server.address)._end(channel.BrokenChannel("as if it had died"))
        wait_until(lambda: len(server._service.registry.all()) == 1, "the end of the round that nobody can reach")
        assert gq.attach("emb", server.address).num_accumulated() == 1
