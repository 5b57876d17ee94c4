"""Helpers that watch or redirect the calls of real actors. Ray's workers get nested functions by value."""

import collections
import contextlib
import time

import numpy as np

import gradquorum as gq
from gradquorum.targets.ray.client import calls
from gradquorum.targets.ray.direct import handle
from gradquorum.targets.ray.direct.frames import COORDINATOR_METHODS, SHARD_METHODS
from gradquorum.targets.ray.direct.listener import Listener
from tests.support import TIMEOUT, look_into, wait_until
from tests.targets.ray.direct.relay import Relay

IDS = np.arange(16)
"""These ids are on all shards."""
ONES = np.ones((16, 2))


def counting(target="ray", name=None, **options):
    """Return an accumulator that sums `ONES`."""
    return gq.SparseConditionalAccumulator("float64", (16, 2), name, reduction_type="SUM", target=target, **options)


def run_round(acc, size=2):
    """Apply gradients without sequence numbers, take them, and check that each has counted once."""
    for _ in range(size):
        assert acc.apply_grad(IDS, ONES, local_step=None).status is gq.ApplyStatus.ACCEPTED
    grad = acc.take_grad(size, timeout=TIMEOUT)
    assert (grad.num_gradients, grad.values.tolist()) == (size, (size * ONES).tolist())


def handles_of(acc):
    """Return the `DirectHandle` of the coordinator, and then those of the shards."""
    session = acc._client._session
    return [session.coordinator, *session.shards]


def announcement_of(actor):
    import ray

    return ray.get(actor.on_listener.remote(Listener.announce), timeout=TIMEOUT)


def connect(acc):
    """Wait until this process has an idle connection to each actor."""
    wait_until(lambda: all([one.pool.carries(0) for one in handles_of(acc)]), "all connections")


def num_held(acc):
    """Return how many parts of gradients the shards hold."""
    return sum(look_into(shard, lambda self: len(self._held)) for shard in handles_of(acc)[1:])


class RayCalls:
    """Lists the calls through Ray that some processes make to actors. They share a file, so reading needs no call."""

    def __init__(self, path):
        self._path = path
        path.touch()

        def spy(assign=setattr):
            from ray.actor import ActorHandle

            def spying(self, method_name, *arguments, **options):
                with contextlib.suppress(OSError), path.open("a") as file:
                    file.write(f"{method_name}\n")
                return original(self, method_name, *arguments, **options)

            original = ActorHandle._actor_method_call
            if original.__name__ != "spying":
                assign(ActorHandle, "_actor_method_call", spying)

        self.spy = spy
        """Adds the calling process."""

    def add_actors(self, acc):
        spy = self.spy
        for actor in handles_of(acc):
            look_into(actor, lambda self: spy())

    def during(self, step, count=10):
        """Return how often each method is called during `count` steps."""
        begin = self._path.stat().st_size
        for _ in range(count):
            step()
        return collections.Counter(self._path.read_text()[begin:].split())

    def assert_none_after_warm_up(self, step, allowed=()):
        """Assert that ten steps in a row make no call. Connecting needs calls, and so does a pause of a second."""
        step()  # This may wait for workers to start, which takes long on a busy machine.
        deadline = time.monotonic() + TIMEOUT / 3
        while made := {name: count for name, count in self.during(step).items() if name not in allowed}:
            assert time.monotonic() < deadline, f"ten steps still make these calls through Ray: {made}"


class Relays:
    """Relays for the connections from this process and from the coordinator to an accumulator's actors.

    With `is_impatient`, these processes soon give up on a silent connection, and soon connect again.
    """

    def __init__(self, acc, monkeypatch, is_impatient=False):
        coordinator, *shards = handles_of(acc)
        self.coordinator = Relay(announcement_of(coordinator).port, COORDINATOR_METHODS)
        self.shards = [Relay(announcement_of(shard).port, SHARD_METHODS) for shard in shards]
        ports = {relay.actor_port: relay.port for relay in (self.coordinator, *self.shards)}

        def redirect(assign):
            dial = handle._dial
            assign(handle, "_dial", lambda to: dial(to._replace(port=ports.get(to.port, to.port))))
            if is_impatient:
                assign(handle, "SILENCE_SECONDS", 0.05)
                assign(calls, "SILENCE_SECONDS", 0.05)
                assign(handle, "_RETRY_SECONDS", 0.25)
            handle._disconnect_all()

        redirect(monkeypatch.setattr)
        look_into(coordinator, lambda self: redirect(setattr))
        if is_impatient:
            acc._client._session._patience = 0.05

    def close(self):
        for relay in self.coordinator, *self.shards:
            relay.close()


def step_until(event, step):
    """Repeat a step until an event is set, and return the number of steps."""
    count, deadline = 0, time.monotonic() + TIMEOUT / 2
    while not event.is_set():
        assert time.monotonic() < deadline, "the expected frame never came"
        step()
        count += 1
    return count
