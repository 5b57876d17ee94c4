"""Calls and handles while a server or an accumulator is closing, and connections to a busy server."""

import asyncio
import gc
import os
import pickle
import socket
import time
import weakref

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.targets.channel import BrokenChannel, Channel
from gradquorum.targets.server.client.client import ServerClient
from gradquorum.targets.server.client.session import Session
from gradquorum.targets.server.protocol import sockets
from gradquorum.targets.server.service.sessions import Session as ServerSession
from gradquorum.targets.server.service.take import ServerTake
from tests.support import TIMEOUT, accept, cut_off, servers, wait_for_waiters, wait_until
from tests.targets.server.leftovers import descriptors

ROW = np.ones((1, 4), np.float32)


@pytest.fixture
def closing(tmp_path):
    """A new server that the test may close."""
    with gq.Server(tmp_path / "server") as server:
        servers[server.address] = server
        yield server
        del servers[server.address]


def sparse(address, name="emb", **options):
    return gq.SparseConditionalAccumulator("float32", (None, 4), name, target=address, **options)


def during(monkeypatch, owner, step, when, call):
    """Run `call` just before or after one step of the server's close, and return the list of its outcomes."""
    original, outcomes = getattr(owner, step), []

    def stepping(*arguments):
        done = original(*arguments) if when == "after" else None
        for _ in range(3):
            try:
                outcomes.append(call())
            except gq.GradQuorumError as error:
                outcomes.append(error)
        return original(*arguments) if when == "before" else done

    monkeypatch.setattr(owner, step, stepping)
    return outcomes


def test_close_cancels_a_take_queued_behind_a_larger_take(tmp_path):
    for _ in range(8):  # The order in which handles are closed varies.
        with gq.Server(tmp_path / "server") as server:
            first, second = (sparse(server.address) for _ in range(2))
            accept(first, [0], ROW)
            takes = [first.submit_take(2), second.submit_take(1)]
        assert {type(take.exception(TIMEOUT)) for take in takes} == {gq.CancelledError}


def test_state_dict_after_an_async_take_excludes_the_taken_round(closing, monkeypatch):
    acknowledge = ServerTake.acknowledge

    def late(self):
        time.sleep(0.1)
        acknowledge(self)

    async def take_and_look():
        await acc.take_grad_async(1)
        return acc.state_dict()

    acc = sparse(closing.address)
    accept(acc, [0], ROW)
    monkeypatch.setattr(ServerTake, "acknowledge", late)
    restored = gq.SparseConditionalAccumulator("float32", (None, 4))
    restored.load_state_dict(asyncio.run(take_and_look()))
    assert (restored.num_undelivered, restored.global_step) == (0, 1)


STEPS = [("_address", "remove"), ("registry", "close_all")]


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize(("part", "step"), STEPS)
@pytest.mark.parametrize("what", ["ask", "apply", "ask over a new connection"])
def test_call_during_server_close_succeeds_or_raises_closed_error(closing, monkeypatch, part, step, when, what):
    acc = sparse(closing.address)
    accept(acc, [0], ROW)

    def call():
        if what == "apply":
            return acc.apply_grad([0], ROW, local_step=None)
        if "new" in what:
            for idle in acc._client._session._idle.values():
                while idle:
                    idle.pop().channel.close()
        return acc.num_accumulated()

    outcomes = during(monkeypatch, getattr(closing._service, part), step, when, call)
    closing.close()
    assert len(outcomes) == 3
    errors = [outcome for outcome in outcomes if isinstance(outcome, Exception)]
    assert {type(error) for error in errors} == {gq.ClosedError}
    with pytest.raises(gq.ClosedError, match="server has been closed"):
        acc.num_accumulated()


@pytest.mark.parametrize(("part", "step"), STEPS)
def test_server_close_cancels_waiting_takes(closing, run_thread, monkeypatch, part, step):
    acc = sparse(closing.address)
    call, future = run_thread(acc.take_grad, 1), acc.submit_take(1)
    wait_for_waiters(acc, 2)
    during(monkeypatch, getattr(closing._service, part), step, "before", acc.num_accumulated)
    closing.close()
    assert isinstance(call.error(), gq.CancelledError)
    assert isinstance(future.exception(), gq.CancelledError)


def test_take_is_not_blocked_by_an_async_take_on_a_closed_event_loop(closing, run_thread):
    acc, loop = sparse(closing.address), asyncio.new_event_loop()
    task = loop.create_task(acc.take_grad_async(5))
    loop.run_until_complete(asyncio.sleep(0))
    behind = run_thread(acc.take_grad, 1)
    wait_for_waiters(acc, 2)
    loop.close()
    accept(acc, [0], ROW)
    for peer in closing._service.budget.peers:
        peer.busy_since = peer.busy_since and 0.0  # Simulate a long wait.
        peer.send_heartbeat()
    assert behind.result().num_gradients == 1
    task._log_destroy_pending = False


def test_handshake_during_server_close_raises_closed_error(closing, run_thread, monkeypatch):
    authenticate = Channel.authenticate

    def closing_first(channel, key):
        wait_until(lambda: closing._service.budget.peers, "a connection")
        run_thread(closing.close)
        wait_until(lambda: closing._service.closing, "a server that closes")
        authenticate(channel, key)

    monkeypatch.setattr(Channel, "authenticate", closing_first)
    with pytest.raises(gq.ClosedError, match="server has been closed"):
        Session(closing.address)


# Pickled handles


@pytest.mark.parametrize("here", ["of the server", "over the socket"])
def test_unpickling_a_closed_accumulator_raises_and_does_not_recreate_it(server, here):
    acc = gq.SparseConditionalAccumulator(
        "float32", (None, 4), f"pickled {here}", target=server if "server" in here else server.address
    )
    pickled = pickle.dumps(acc)
    again = pickle.loads(pickled)
    accept(again, [0], ROW)
    assert acc.num_accumulated() == 1
    acc.close(for_all=True)
    with pytest.raises(gq.ClosedError, match="has been closed"):
        pickle.loads(pickled)
    with pytest.raises(gq.InvalidArgumentError, match="no open accumulator with that name"):
        gq.attach(f"pickled {here}", server.address)


def test_unpickling_a_handle_on_a_new_server_raises_closed_error(tmp_path):
    path = tmp_path / "server"
    with gq.Server(path) as server:
        pickled = pickle.dumps(sparse(server.address))
    with gq.Server(path) as server:
        with pytest.raises(gq.ClosedError, match="never existed on this server"):
            pickle.loads(pickled)
        assert sparse(server.address).num_accumulated() == 0


def test_unpickling_raises_if_the_name_now_has_a_different_spec(server):
    acc = sparse(server.address, "renamed")
    pickled = pickle.dumps(acc)
    acc.close()
    other = gq.SparseConditionalAccumulator("float64", (7, 1), "renamed", target=server.address)
    with pytest.raises(gq.InvalidArgumentError, match="expected the spec it was made with") as caught:
        pickle.loads(pickled)
    assert "different: SparseSpec(float32, shape=(None, 4), MEAN). To start over" in str(caught.value)
    other.close()


# A full listen backlog


@pytest.fixture
def full(tmp_path):
    """A listening socket whose backlog is full."""
    path, clients = str(tmp_path / "socket"), []
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
        listener.bind(path)
        listener.listen(0)
        try:
            while True:
                clients.append(socket.socket(socket.AF_UNIX, socket.SOCK_STREAM))
                clients[-1].setblocking(False)
                clients[-1].connect(path)
        except BlockingIOError:
            yield path, listener
        finally:
            for client in clients:
                client.close()


def test_dial_retries_while_the_backlog_is_full(full, monkeypatch):
    path, listener = full
    naps = []

    def accept_one(seconds):
        naps.append(seconds)
        listener.accept()[0].close()

    monkeypatch.setattr(sockets.time, "sleep", accept_one)
    with sockets.dial(path) as sock:
        assert sock.getpeername() == path
    assert len(naps) >= 1


def test_dial_times_out_if_the_backlog_stays_full(full, monkeypatch):
    path, _ = full
    now = [0.0]
    monkeypatch.setattr(sockets, "monotonic", lambda: now[0])
    monkeypatch.setattr(sockets.time, "sleep", lambda seconds: now.append(now.pop() + 7.0))
    with pytest.raises(gq.UnavailableError, match="no server"):
        sockets.dial(path)
    assert 30 <= now[0] < 45


def test_reentrant_server_close_from_a_signal_handler_is_a_no_op(closing, monkeypatch):
    acc = sparse(closing.address)
    accept(acc, [0], ROW)
    nested = []

    def say_bye(session, original=ServerSession.say_bye):
        nested.append(closing.close())  # The handler of a second SIGTERM would do this.
        original(session)

    monkeypatch.setattr(ServerSession, "say_bye", say_bye)
    assert closing.close() == 1
    assert nested == [0]
    with pytest.raises(gq.ClosedError, match="server has been closed"):
        acc.num_accumulated()


def test_interrupted_take_does_not_write_to_a_reused_descriptor(closing, monkeypatch, tmp_path):
    acc = sparse(closing.address)
    accept(acc, [0], ROW)
    others = []

    def acknowledge(self, connection):
        number = connection.channel.fileno()
        connection.channel.close()
        others.append(os.open(tmp_path / "other", os.O_CREAT | os.O_RDWR))
        if others[0] != number:
            others.append(os.dup2(others[0], number))
        raise KeyboardInterrupt

    monkeypatch.setattr(ServerClient, "_acknowledge", acknowledge)
    with pytest.raises(KeyboardInterrupt):
        acc.take_grad(1)
    for other in others:
        os.close(other)
    assert (tmp_path / "other").read_bytes() == b""


# Python only prints Ctrl-C in callbacks.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_second_close_finishes_a_hosted_handle_close_interrupted_at_any_call(closing):
    entry, was_cut_off = 0, True
    while was_cut_off:
        acc = closing.accumulator("float32", (None, 4), "emb")
        accept(acc, [0], ROW)
        take = acc.submit_take(2)
        was_cut_off = cut_off(acc.close, entry)
        acc.close()
        assert isinstance(take.exception(TIMEOUT), gq.CancelledError), f"at function {entry}"
        assert closing._service.registry.all() == [], f"at function {entry}"
        entry += 1
    assert entry > 5


def test_interrupted_open_does_not_leak_the_accumulator(closing, monkeypatch):
    kept = sparse(closing.address, "kept")
    exchange = Session.exchange

    def interrupted(*arguments, **options):
        exchange(*arguments, **options)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Session, "exchange", interrupted)
        with pytest.raises(KeyboardInterrupt):
            sparse(closing.address)
    wait_until(lambda: len(closing._service.registry.all()) == 1, "the end of the round")
    assert kept.num_accumulated() == 0


def test_accumulator_without_a_handle_survives_an_interrupted_attach(closing, monkeypatch):
    acc = sparse(closing.address)
    accept(acc, [0], ROW)
    (hosted,) = closing._service.registry.all()
    for handle in tuple(hosted.handles):
        closing._service.registry.close_for_dead_client(hosted, handle)  # Simulate a killed client.

    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(ServerClient, "__init__", interrupt)
        with pytest.raises(KeyboardInterrupt):
            gq.attach("emb", closing.address)
    wait_until(lambda: not hosted.handles, "the end of the handle")
    assert gq.attach("emb", closing.address).num_accumulated() == 1


def test_session_socket_is_polled_only_under_the_client_lock(closing, monkeypatch):
    client, owned = Session(closing.address), []
    readable = Channel.readable

    def looking(channel, seconds):
        owned.append(client._lock._is_owned())
        return readable(channel, seconds)

    monkeypatch.setattr(Channel, "readable", looking)
    assert client.alive
    client._end(BrokenChannel("it broke"))
    assert not client.alive
    assert owned == [True, True]


# Python only prints Ctrl-C in callbacks.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_open_interrupted_at_any_call_does_not_leak_the_accumulator(closing):
    kept, made = sparse(closing.address, "kept"), []
    entry, was_cut_off = 0, True
    while was_cut_off:
        kept.num_accumulated()  # This opens a connection.
        was_cut_off = cut_off(lambda name=f"emb {entry}": made.append(sparse(closing.address, name)), entry)
        while made:  # Python may have swallowed the interrupt.
            made.pop().close()
        kept.num_accumulated()  # This call also releases the dropped handles.
        wait_until(lambda: len(closing._service.registry.all()) == 1, f"the end of the round, cut off at {entry},")
        entry += 1
    assert entry > 50


def test_accumulator_is_freed_when_an_idle_process_drops_the_last_handle(closing):
    acc = sparse(closing.address)
    accept(acc, [0], ROW)
    del acc
    gc.collect()
    wait_until(lambda: not closing._service.registry.all(), "the end of the round")


def test_session_survives_a_slow_release_of_a_dropped_handle(closing):
    acc = sparse(closing.address)
    (anchor,) = [peer for peer in closing._service.budget.peers if peer.is_anchor]
    anchor.busy_since = 0.0
    anchor.send_heartbeat()  # The server sends this to a client that has waited long.
    assert acc._client._session.alive


def test_connections_to_closed_servers_do_not_leak_descriptors():
    counts = []
    for _ in range(10):
        with gq.Server() as server, sparse(server.address) as acc:
            accept(acc, np.arange(1000), np.ones((1000, 4), np.float32))
            acc.take_grad(1)
        counts.append(len(descriptors()))
    assert counts[-1] < counts[0] + 10  # Leaking would add three per server.


def test_workers_session_does_not_keep_a_closed_accumulator_alive(closing):
    kept, acc = sparse(closing.address, "kept"), sparse(closing.address)
    accept(acc, [0], ROW, worker="w")
    hosted = weakref.ref(closing._service.registry._accumulators["emb"])
    acc.close()
    del acc
    kept.num_accumulated()  # This call also releases the dropped handles.
    gc.collect()
    wait_until(lambda: hosted() is None, "the end of the round")


def test_session_drops_its_leases_on_accumulators_closed_by_others(closing):
    chief, _kept = sparse(closing.address), sparse(closing.address, "kept")
    rounds = closing._service.registry
    hosted, kept = rounds._accumulators["emb"], rounds._accumulators["kept"]
    session = ServerSession(rounds, b"another process", None)
    session.join(hosted, "w")
    chief.close()
    assert hosted.closed
    session.release(session.add(kept, kept.state.open()))
    assert not session._leases


def test_repr_of_a_server_shows_its_address_and_state(closing, monkeypatch):
    start = f"<Server at {closing.address}: "
    with monkeypatch.context() as patch:
        patch.setattr(closing._service._address, "_pid", 0)  # A forked child also finds a PID that is not its own.
        assert repr(closing) == start + "owned by the parent process>"
    with sparse(closing.address, "users"), sparse(closing.address, "items"):
        assert repr(closing) == start + "2 accumulators>"
    closing.close()
    assert repr(closing) == start + "closed>"


def test_handle_is_closed_once_a_closing_server_has_forgotten_it():
    with gq.Server() as server:
        acc = gq.SparseConditionalAccumulator("float32", shared_name="forgotten", target=server.address)
        for session in list(server._service.sessions._sessions.values()):
            session.end(end_leases=False)  # A shutdown does this while the other connections still get replies.
        assert acc.closed
