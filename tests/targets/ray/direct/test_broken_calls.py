"""A call whose connection breaks or stalls, or whose wait is interrupted, runs exactly once."""

import asyncio
import contextlib
import functools
import logging
import signal
import threading

import pytest

from gradquorum.targets.ray.direct import handle as handles
from gradquorum.targets.ray.direct import listener
from gradquorum.targets.ray.direct.handle import DirectCall
from tests.support import TIMEOUT, cut_off, wait_until
from tests.targets.ray.direct.relay import REPLY, REQUEST, SIDES, Pipe
from tests.targets.ray.direct.stage import ones, result

pytestmark = pytest.mark.frameworks

SILENCE = 0.02


def wait_in_thread(call):
    return result(call, patience=SILENCE)


def wait_in_loop(call):
    async def main():
        return await call

    return asyncio.run(main())


either_wait = pytest.mark.parametrize("wait", [wait_in_thread, wait_in_loop])


@pytest.fixture(autouse=True)
def short_silence(monkeypatch):
    monkeypatch.setattr(handles, "SILENCE_SECONDS", SILENCE)


@either_wait
@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("fault", [Pipe.cut, Pipe.mute])
@pytest.mark.parametrize("size", [1, 3_000_000])
def test_call_runs_once_although_its_frame_is_lost_halfway(stage, relay, wait, side, fault, size):
    handle = stage.connected()
    assert result(handle.add.remote(ones())) == 1
    relay.halfway("add", side, fault)
    assert wait(handle.add.remote(ones(size))) == size + 1
    assert stage.ray_calls.count("finish") == 1
    assert result(handle.add.remote(ones())) == size + 2
    assert stage.actor.runs == ["add"] * 3
    assert stage.errors == []


@pytest.mark.parametrize("fault", [Pipe.cut, Pipe.mute])
def test_rows_whose_reply_is_lost_are_read_again(stage, relay, fault):
    handle = stage.connected()
    relay.halfway("rows", REPLY, fault)
    assert wait_in_thread(handle.rows.remote(100_000)).members[0][0].tolist() == [1] * 25_000


def test_late_repetition_of_a_finished_call_does_not_run(stage):
    handle = stage.connected()
    first = handle.add.remote(ones())
    assert result(first) == 1
    result(handle.rows.remote(4))
    answer = result(handle.pool.ask_ray(listener.Listener.finish, *first._request))
    assert isinstance(answer, listener.Forgotten)
    assert stage.actor.runs == ["add", "rows"]


def test_waiting_call_keeps_waiting_after_its_connection_is_cut(stage, relay, run_thread):
    handle = stage.connected()
    waiting = run_thread(result, handle.hold.remote())
    wait_until(lambda: stage.actor.runs)
    relay._pipes[0].cut()
    wait_until(lambda: "finish" in stage.ray_calls)
    stage.release()
    assert waiting.result() == 1


def test_request_that_arrives_after_ray_has_finished_its_call_does_not_run(stage, relay):
    handle, finished = stage.connected(), threading.Event()
    relay.halfway("add", REQUEST, lambda pipe: finished.wait(TIMEOUT))
    assert wait_in_thread(handle.add.remote(ones())) == 1
    finished.set()
    wait_until(lambda: stage.num_connections == 0)
    assert stage.actor.runs == ["add"]


def test_stalled_handle_uses_ray_for_a_while_and_says_so(stage, relay, caplog, monkeypatch):
    monkeypatch.setattr("gradquorum.targets.ray.direct.handle._RETRY_SECONDS", TIMEOUT)
    caplog.set_level(logging.INFO, "gradquorum")
    handle = stage.connected()
    relay.halfway("ping", REQUEST, Pipe.mute)
    for _ in range(11):
        assert wait_in_thread(handle.ping.remote())
    assert stage.ray_calls[-11:] == ["finish"] + ["ping"] * 10
    assert caplog.text.count("has stalled") == 1


@either_wait
def test_long_wait_moves_to_ray_and_keeps_its_connection(stage, run_thread, monkeypatch, wait):
    monkeypatch.setattr(handles, "_MAX_PROBES", 1000)  # On a busy machine, probes may overtake the request.
    handle = stage.connected()
    waiting = run_thread(wait, handle.hold.remote())
    wait_until(lambda: stage.ray_calls and stage.actor.runs)
    stage.release()
    assert waiting.result() == 1
    assert result(handle.ping.remote())
    assert set(stage.ray_calls) == {"wait"}


@pytest.mark.parametrize("patience", [SILENCE, TIMEOUT])
def test_wait_that_times_out_can_be_continued(stage, patience):
    from ray.exceptions import GetTimeoutError

    call = stage.connected().hold.remote()
    for timeout in 0, 0.01, 0.05:
        with pytest.raises(GetTimeoutError):
            result(call, timeout, patience)
    stage.release()
    assert result(call) == result(call) == 1


@either_wait
@pytest.mark.parametrize("side", SIDES)
def test_call_is_lost_and_does_not_run_again_if_its_actor_restarts(stage, relay, wait, side):
    from ray.exceptions import RayActorError

    handle = stage.connected()
    reached = relay.halfway("add", side, Pipe.cut)
    call = handle.add.remote(ones())
    assert reached.wait(TIMEOUT)
    stage.restart()
    with pytest.raises(RayActorError):
        wait(call)
    assert stage.actor.runs == []


def test_call_that_the_actor_has_forgotten_is_lost_and_does_not_run_again(stage, relay, monkeypatch):
    from ray.exceptions import RayActorError

    monkeypatch.setattr(listener, "_KEEP_SECONDS", 0)
    handle = stage.connected()
    relay.halfway("add", REPLY, Pipe.cut)
    call = handle.add.remote(ones())
    wait_until(lambda: stage.actor.runs and not stage.actor.listener._links)
    with pytest.raises(RayActorError):
        result(call)
    assert stage.actor.runs == ["add"]


def test_idle_connection_to_a_restarted_actor_loses_no_call(stage):
    handle, keys = stage.connected(), stage.announce().keys
    stage.restart()
    wait_until(lambda: handle.pool._idle[0].poll(0), "the end of the connection")
    assert result(handle.add.remote(ones())) == 1
    assert isinstance(call := stage.connected(handle).add.remote(ones()), DirectCall)
    assert result(call) == 2
    assert not set(keys) & set(stage.announce().keys)


@pytest.mark.parametrize("side", SIDES)
@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_signal_inside_a_frame_reaches_the_caller_and_loses_nothing(stage, relay, side, error):
    def on_alarm(*_):
        if errors:
            raise errors.pop()

    def interrupt(pipe):
        waiting.wait(TIMEOUT)
        # A signal that arrives just before a system call does not interrupt that call, so repeat it.
        while errors:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGALRM)
            interrupted.wait(0.1)
        silent.set()
        interrupted.wait(TIMEOUT)

    handle, errors = stage.connected(), [error]
    waiting, interrupted, silent = threading.Event(), threading.Event(), threading.Event()
    relay.halfway("add", side, interrupt)
    call = handle.add.remote(ones(1000))
    before = signal.signal(signal.SIGALRM, on_alarm)
    try:
        with pytest.raises(error):
            waiting.set()
            result(call)
        assert not errors
    finally:
        errors.clear()
        interrupted.set()
        silent.wait(TIMEOUT)
        signal.signal(signal.SIGALRM, before)
    assert (result(call), stage.actor.runs) == (1000, ["add"])


@pytest.mark.parametrize("method", ["sendmsg", "recv"])
def test_timeout_from_a_signal_handler_is_not_mistaken_for_a_broken_connection(stage, method):
    class Interrupted:
        def __getattr__(self, name):
            def run(*arguments):
                done = getattr(sock, name)(*arguments)
                if name == method:
                    raise TimeoutError("the alarm")
                return done

            return run

    call = stage.connected().add.remote(ones(5_000_000))
    connection = call._connection
    sock, connection._socket = connection._socket, Interrupted()
    with pytest.raises(TimeoutError, match="the alarm"):
        result(call)
    assert (result(call), stage.actor.runs) == (5_000_000, ["add"])


def test_ctrl_c_at_any_moment_of_a_wait_loses_nothing(stage):
    handle, moment, was_cut = stage.handle(), 0, True
    while was_cut:
        call = stage.connected(handle).add.remote(ones())
        was_cut = cut_off(functools.partial(result, call), moment, ("call", "c_return"))
        moment += 1
        assert result(call, patience=SILENCE) == stage.actor.total == moment
        handle.pool._connect_at = 0.0
    assert moment > 20


def test_ctrl_c_at_any_moment_of_sending_leaves_the_handle_usable(stage):
    def send():
        result(handle.update.remote("interrupted", False))

    handle, moment, was_cut = stage.handle(), 0, True
    while was_cut:
        stage.connected(handle)
        was_cut = cut_off(send, moment, ("call", "c_return"))
        moment += 1
        assert result(handle.update.remote(moment, False)).workers == (moment,)
    assert moment > 40
    assert len(stage.actor.runs) <= 2 * moment


def test_canceled_await_can_be_continued(stage, monkeypatch):
    call = stage.connected().hold.remote()

    async def main():
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(SILENCE / 4):
                await call
        stage.release()
        return await call

    monkeypatch.setattr(handles, "SILENCE_SECONDS", TIMEOUT)
    assert asyncio.run(main()) == 1
