import contextlib
import functools
import gc
import warnings

import pytest

from gradquorum.targets.ray.direct import handle, listener
from tests.targets.ray.direct.cluster import RayCalls, Relays
from tests.targets.ray.direct.relay import Relay
from tests.targets.ray.direct.stage import METHODS, Stage, wait_for_connecting


@pytest.fixture
def make_stage(monkeypatch):
    """Return a function that starts a `Stage` on loopback. Its callers count as being on another node."""
    monkeypatch.delenv("RAY_USE_TLS", raising=False)
    monkeypatch.setattr(listener, "node_address", lambda: "127.0.0.1")
    monkeypatch.setattr(handle, "node_address", lambda: "another node")
    monkeypatch.setattr(handle, "while_connected", lambda function: function)
    monkeypatch.setattr(handle, "call_ray", lambda method, *arguments: method.remote(*arguments))
    stages = []

    def start(**options):
        stages.append(Stage(**options))
        return stages[-1]

    yield start
    wait_for_connecting()
    for stage in stages:
        stage.stop()
    with warnings.catch_warnings(action="ignore", category=ResourceWarning):  # An actor never closes its sockets.
        gc.collect()


@pytest.fixture
def stage(make_stage):
    return make_stage()


@pytest.fixture
def redirect(monkeypatch):
    """Return a function that makes this process dial another loopback port than the announced one."""
    dial = handle._dial

    def dial_port(port, announcement):
        return dial(announcement._replace(port=port))

    return lambda port: monkeypatch.setattr(handle, "_dial", functools.partial(dial_port, port))


@pytest.fixture
def relay(stage, redirect):
    """Return the relay through which all handles connect to the stage."""
    with contextlib.closing(Relay(stage.announce().port, METHODS)) as relay:
        redirect(relay.port)
        yield relay


@pytest.fixture
def ray_calls(ray_cluster, monkeypatch, tmp_path):
    """Return a record of the calls through Ray, which begins with those of this process."""
    calls = RayCalls(tmp_path / "calls")
    calls.spy(monkeypatch.setattr)
    return calls


@pytest.fixture
def relays(ray_cluster, monkeypatch):
    """Return a function that puts relays in front of an accumulator's actors."""
    with contextlib.ExitStack() as stack:
        yield lambda acc, **options: stack.enter_context(contextlib.closing(Relays(acc, monkeypatch, **options)))
