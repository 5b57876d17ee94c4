"""Retries leave no threads behind and never start Ray. Uses Ray's module, but no cluster."""

import pickle
import signal
import threading
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

import gradquorum as gq
from gradquorum.core.inputs.specs import AccumulatorSpec, Options
from gradquorum.ray import Target
from gradquorum.targets.ray import cluster, shutdown
from gradquorum.targets.ray.client import session
from gradquorum.targets.ray.client.take import Taker
from gradquorum.targets.ray.coordinator import placement
from gradquorum.targets.ray.shutdown import while_connected
from tests.support import Call

pytestmark = pytest.mark.frameworks

SPEC = AccumulatorSpec("sparse", {"": gq.SparseSpec("float64", (100, 1), "SUM")}, Options())


@pytest.fixture
def ray(monkeypatch):
    """Return the `ray` module as it is after a shutdown. Calling `init` fails the test."""
    ray = pytest.importorskip("ray")
    monkeypatch.setattr(ray, "init", lambda *_, **__: pytest.fail("ray.init was called"))
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray._private.worker.global_worker, "node", None)
    monkeypatch.setattr(type(ray._private.worker.global_worker), "connected", False)
    return ray


@pytest.fixture
def client(ray):
    """Return a session whose calls start Ray, as calls to real actors do."""
    method = SimpleNamespace(remote=lambda *_: ray.init())
    client = object.__new__(session.Session)
    client.coordinator = SimpleNamespace(withdraw=method, deliver=method, close=method)
    client._ray, client._is_in_task, client._keepalive = ray, True, object()
    client.token, client.incarnation = b"me", 1
    client._num_disconnects, client._disconnect = None, lambda: None
    return client


def test_lookup_after_a_shutdown_does_not_start_ray(ray):
    with pytest.raises(gq.UnavailableError, match="shut down"):
        session.find_coordinator("emb")
    assert cluster.connection() is None


def test_waits_after_a_shutdown_do_not_start_ray(ray, client):
    with pytest.raises(ray.exceptions.RaySystemError, match="has not been started"):
        client.wait(None)
    with pytest.raises(gq.UnavailableError, match="shut down"):
        _ = client._has_keepalive_ended


@pytest.mark.parametrize("was_connected", [True, False], ids=["lost", "too late"])
def test_shutdown_during_a_call_raises_unavailable_in_any_thread(ray, client, monkeypatch, was_connected):
    def shut_down():
        monkeypatch.setattr(ray, "is_initialized", lambda: False)
        return Future()

    monkeypatch.setattr(ray, "is_initialized", lambda: was_connected)
    client._is_in_task, client._connection = False, ("job", "node")
    call = SimpleNamespace(future=shut_down)
    for get in (Call(client.get, call).result, lambda: client.get(call)):
        with pytest.raises(gq.UnavailableError, match="Ray was shut down during a call"):
            get()


def test_call_that_races_with_a_shutdown_raises_and_does_not_start_ray(ray, monkeypatch):
    answers = iter([True])
    thread = threading.current_thread()
    monkeypatch.setattr(ray, "is_initialized", lambda: threading.current_thread() is thread and next(answers, False))
    with pytest.raises(gq.UnavailableError, match="shut down") as caught:
        while_connected(ray.get)(None)
    assert isinstance(caught.value.__cause__, ray.exceptions.RaySystemError)


def test_calls_after_a_shutdown_do_not_start_ray(client):
    taker = Taker(client, 0, SPEC)
    assert not taker._withdraw(1)
    for call in (lambda: taker._deliver(1), lambda: client.close(0, for_all=True)):
        with pytest.raises(gq.UnavailableError, match="shut down"):
            call()


def test_constructor_starts_no_threads_while_it_retries_a_dead_coordinator(ray, monkeypatch):
    calls, started = [], []

    def remote(*_, **__):
        calls.append(Future())
        calls[-1].set_exception(ray.exceptions.ActorUnavailableError("restarting", None))
        return SimpleNamespace(future=lambda answer=calls[-1]: answer)

    method = SimpleNamespace(remote=remote)
    coordinator = SimpleNamespace(_actor_id=b"1", __ray_call__=method, abandon=method)
    worker = SimpleNamespace(mode=ray.WORKER_MODE)
    context = SimpleNamespace(get_job_id=str, get_node_id=str, get_actor_id=str, namespace="mine", worker=worker)
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray, "get_runtime_context", lambda: context)
    monkeypatch.setattr(ray, "get_actor", lambda **_: coordinator)
    monkeypatch.setattr(ray, "get", lambda call, timeout: call.future().result())
    monkeypatch.setattr(ray, "wait", lambda calls, timeout: (calls, []))
    monkeypatch.setattr(session, "_sessions", {})
    monkeypatch.setattr(session, "_start_releasing", lambda: None)
    monkeypatch.setattr(session, "_RETRY_SECONDS", 0.001)
    monkeypatch.setattr(threading.Thread, "start", lambda thread: started.append(thread.name))
    with pytest.raises(gq.UnavailableError, match=r"not ready after 0\.2 s: its coordinator does not answer"):
        gq.attach("emb", Target(start_timeout=0.2))
    assert len(calls) > 4
    assert started == []


def test_target_pickled_without_newer_options_gets_the_defaults(monkeypatch):
    _, state = Target(3).__getstate__()
    del state["start_timeout"], state["direct"]
    monkeypatch.setattr(Target, "__getstate__", lambda self: (None, state))
    target = pickle.loads(pickle.dumps(Target()))
    assert (target.num_shards, target.start_timeout, target.direct) == (3, 60.0, True)


@pytest.mark.parametrize("error", [ConnectionError, RuntimeError])
def test_constructor_raises_unavailable_if_ray_cannot_connect(ray, monkeypatch, error):
    def init():
        raise error("nobody answers")

    monkeypatch.setattr(ray, "init", init)
    with pytest.raises(gq.UnavailableError, match=r"cannot join the Ray cluster .* Ray says: nobody answers"):
        gq.SparseConditionalAccumulator("float32", target="ray")


def test_shard_is_gone_only_if_ray_says_so(ray, monkeypatch):
    def get_actor(name, namespace):
        if ":shard:1:" in name:
            raise ValueError("Failed to look up actor")
        if ":shard:2:" in name:
            raise ray.exceptions.GetTimeoutError
        return object()

    context = SimpleNamespace(namespace="ours", get_actor_id=lambda: "coordinator")
    monkeypatch.setattr(ray, "get_runtime_context", lambda: context)
    monkeypatch.setattr(ray, "get_actor", get_actor)
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    assert [placement.is_shard_gone("emb", index) for index in range(3)] == [False, True, False]


def test_ctrl_c_waits_for_the_end_of_a_call_into_ray_on_python_3_14(ray, monkeypatch):
    finished = []

    def call():
        signal.raise_signal(signal.SIGINT)
        finished.append(True)

    monkeypatch.setattr(shutdown, "sys", SimpleNamespace(version_info=(3, 14)))
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    with pytest.raises(KeyboardInterrupt):
        while_connected(call)()
    assert finished
