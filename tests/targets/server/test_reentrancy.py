"""With server and client in one process, a finalizer that interrupts the server must not wait for the server."""

import logging
import threading

import pytest

import gradquorum as gq
from gradquorum.targets.server.protocol.messages import Control
from gradquorum.targets.server.service import checkpoints, handlers
from gradquorum.targets.server.service.registry import AccumulatorRegistry
from tests.support import TIMEOUT, accept, wait_until
from tests.targets.server.keeping import files


@pytest.fixture
def server(tmp_path):
    with gq.Server(tmp_path / "server") as running:
        yield running


@pytest.fixture
def acc(server):
    return gq.SparseConditionalAccumulator("float32", (2, 1), "emb", target=server.address, expected_workers=2)


def in_its_thread(monkeypatch, acc, call):
    """Run `call` on a server thread under a lock, as a finalizer might, and return its result or error."""
    outcome = []
    answer = handlers.HANDLERS[Control]

    def answer_and_call(context, peer, message):
        try:
            with peer.session._lock:
                outcome.append(call())
        except gq.GradQuorumError as error:
            outcome.append(error)
        return answer(context, peer, message)

    with monkeypatch.context() as patch:
        patch.setitem(handlers.HANDLERS, Control, answer_and_call)
        acc.num_accumulated()
    return outcome[0]


def in_another_thread(call):
    """Run `call` in a new thread, and return whether it finishes in time."""
    thread = threading.Thread(target=call, daemon=True)
    thread.start()
    thread.join(TIMEOUT)
    return not thread.is_alive()


def test_call_from_a_server_thread_raises(acc, monkeypatch):
    for call in (acc.num_accumulated, lambda: acc.apply_grad([0], [[1.0]]), lambda: acc.take_grad(1)):
        error = in_its_thread(monkeypatch, acc, call)
        assert type(error) is gq.GradQuorumError
        assert "finalizer" in str(error)
    assert acc.num_accumulated() == 0


def test_attach_from_a_server_thread_raises(acc, server, monkeypatch):
    error = in_its_thread(monkeypatch, acc, lambda: gq.attach("emb", server.address))
    assert "finalizer" in str(error)


def test_call_under_the_lock_of_a_hosted_accumulator_raises(acc, server):
    hosted = server.accumulator("float32", (2, 1), "other")
    with hosted._client._state._lock, pytest.raises(gq.GradQuorumError, match="finalizer"):
        acc.num_accumulated()
    assert acc.num_accumulated() == 0


def test_leave_from_a_server_thread_completes_asynchronously(acc, monkeypatch):
    worker = acc.worker("gone")
    assert acc.num_workers == 1
    assert in_its_thread(monkeypatch, acc, worker.leave) is None
    wait_until(lambda: acc.num_workers == 0, "the worker to leave")


def test_close_from_a_server_thread_logs_the_discarded_gradients(acc, server, monkeypatch, caplog):
    accept(acc, [0], [1.0])
    with caplog.at_level(logging.WARNING, logger="gradquorum"):
        assert in_its_thread(monkeypatch, acc, acc.close) == 0
        wait_until(lambda: "1 gradients were discarded" in caplog.text, "the close")
    assert acc.closed
    with pytest.raises(gq.InvalidArgumentError, match="no open accumulator with that name"):
        gq.attach("emb", server.address)


def test_closing_a_hosted_handle_under_its_lock_does_not_deadlock(server):
    handles = [server.accumulator("float32", (2, 1), "emb") for _ in range(2)]
    rounds, inner = server._service.registry, handles[0]._client._state._lock
    has_rounds = threading.Event()

    def close_another():
        with rounds._lock:
            has_rounds.set()
            handles[1].close()

    other = threading.Thread(target=close_another, daemon=True)

    def interrupted():
        with inner:
            other.start()
            assert has_rounds.wait(TIMEOUT)
            handles[0].close()

    assert in_another_thread(interrupted)
    other.join(TIMEOUT)
    assert not other.is_alive()
    wait_until(lambda: handles[0].closed, "the close")


def test_closing_a_hosted_handle_during_its_save_does_not_deadlock(folder, monkeypatch):
    write, close, saving = checkpoints.write_checkpoint, AccumulatorRegistry.close, []

    def write_and_close(*arguments, **options):
        saving.append(threading.get_ident())
        hosted.close(for_all=True)  # A finalizer might do this.
        saving.pop()
        write(*arguments, **options)

    def close_elsewhere(*arguments, **options):
        assert threading.get_ident() not in saving, "this waits for itself"
        return close(*arguments, **options)

    monkeypatch.setattr(checkpoints, "write_checkpoint", write_and_close)
    monkeypatch.setattr(AccumulatorRegistry, "close", close_elsewhere)
    with gq.Server(checkpoint=folder) as server:
        hosted = server.accumulator("float32", (2, 1), "emb")
        gq.attach("emb", server.address).publish(0)  # This triggers a save.
        wait_until(lambda: hosted.closed and files(folder) == [], "the close")


def test_reentrancy_check_survives_a_second_close_of_the_previous_server(tmp_path, monkeypatch):
    first = gq.Server(tmp_path / "server")
    first.close()
    with gq.Server(tmp_path / "server") as second:
        first.close()
        acc = gq.SparseConditionalAccumulator("float32", (2, 1), "emb", target=second.address)
        assert "finalizer" in str(in_its_thread(monkeypatch, acc, acc.num_accumulated))
