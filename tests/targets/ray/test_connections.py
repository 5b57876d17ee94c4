"""Behavior when Ray is shut down, interrupted or not installed, and the absence of warnings from Ray."""

import subprocess
import sys
import warnings

import pytest

import gradquorum as gq
import gradquorum.ray as gqr
from gradquorum.core.system.release import this_release
from gradquorum.targets.ray.cluster import was_restarted
from gradquorum.targets.ray.local_cluster import confined
from tests.interpreters import RAY, run_python
from tests.support import Call, cut_off, wait_for_waiters, wait_until

pytestmark = [pytest.mark.ray, pytest.mark.slow]

TWO_CLUSTERS = """
import contextlib
import time
import ray
import gradquorum as gq
from gradquorum.ray import Pipeline
from gradquorum.targets.ray.local_cluster import local_cluster

cluster = contextlib.ExitStack()

def start():
    cluster.enter_context(local_cluster(num_cpus=1, object_store_memory=128 << 20))

def make(name="same name"):
    return gq.SparseConditionalAccumulator("float64", (100, 1), name, target="ray", max_bytes=20, on_full="block")

start()
before, other = make(), make("other")
before.apply_grad([1], [[1.0]])
pipeline = Pipeline(before)
pending = [pipeline.submit_apply([1], [[1.0]]), pipeline.submit_apply([1], [[1.0]], worker=1, sequence=0)]
coordinator = before._client._session.coordinator
while not ray.get(coordinator.__ray_call__.remote(lambda self: len(self.recovery.core.state.budget._line))):
    time.sleep(0.01)
pending.append(other.submit_take(1))
cluster.close()
print(*[type(future.exception(90)).__name__ for future in pending])
print(ray.is_initialized())  # Ray starts a cluster for whoever asks it without one
start()
after = make()
print(after.num_accumulated())
try:
    before.num_accumulated()
except gq.UnavailableError as error:
    print(error)
cluster.close()
"""


@pytest.mark.long
def test_shutdown_fails_pending_calls_and_a_new_cluster_starts_empty():
    run = run_python("-c", TWO_CLUSTERS, preload=RAY, status=None)
    assert run.stdout.splitlines() == [
        "UnavailableError UnavailableError UnavailableError",
        "False",
        "0",
        "this handle's connection to Ray has ended; create a new handle",
    ], run.stderr


BUSY_THREADS = """
import sys
import threading
import time
import ray
import gradquorum as gq

def call_slowly(acc):
    sys.setprofile(lambda *_: time.sleep(0.0002))  # So the shutdown meets this thread within Ray.
    try:
        while True:
            acc.num_accumulated()
    except Exception as error:
        errors.append(type(error).__name__)

def drop_slowly(references):
    while references:
        references.pop()
        time.sleep(0.001)

address, namespace, name = sys.argv[1:]
for _ in range(3):
    ray.init(address, namespace=namespace, log_to_driver=False)
    acc = gq.SparseConditionalAccumulator("float64", (100, 1), name, target="ray")
    errors = []
    threads = [threading.Thread(target=call_slowly, args=[acc]) for _ in range(3)]
    threads.append(threading.Thread(target=drop_slowly, args=[[ray.put(i) for i in range(600)]]))
    for thread in threads:
        thread.start()
    time.sleep(0.2)
    ray.shutdown()
    for thread in threads:
        thread.join()
    print(*errors, ray.is_initialized())
"""


@pytest.mark.long
def test_process_survives_a_shutdown_while_its_threads_use_ray(ray_cluster, actors, name):
    context = ray_cluster.get_runtime_context()
    command = [sys.executable, "-c", BUSY_THREADS, context.gcs_address, context.namespace, name]
    actors(gq.SparseConditionalAccumulator("float64", (100, 1), name, target="ray"))
    with confined():
        run = subprocess.run(command, capture_output=True, text=True, timeout=240, check=False)
    assert run.stdout.splitlines() == ["UnavailableError UnavailableError UnavailableError False"] * 3, run.stderr
    assert run.returncode == 0, run.stderr


def test_ctrl_c_at_any_moment_of_a_call_leaves_the_connection_usable(ray_cluster):
    acc = gq.SparseConditionalAccumulator("float64", (100, 1), target="ray")
    moment = 0
    while cut_off(acc.num_accumulated, moment, events=("call", "c_return")):
        assert Call(acc.num_accumulated).result() == 0
        moment += 1
    assert moment > 10
    acc.close()


@pytest.mark.usefixtures("pooled")
def test_finalizer_in_rays_callback_thread_can_leave_and_close(ray_cluster, make):
    acc, other = make(), make()
    worker = acc.worker("gone")
    coordinator, token = acc._client._session.coordinator, acc._client._session.token
    take = Call(other.take_grad, 1)
    wait_for_waiters(acc, 1)

    def live_workers():
        return ray_cluster.get(coordinator.__ray_call__.remote(lambda self: list(self._sessions[token].workers)))

    def finalize(_):
        other.close()
        worker.leave()

    assert live_workers() == ["gone"]
    # The garbage collector may run in any thread. A pending call's callback runs our code in Ray's callback thread.
    pending = coordinator.keepalive.remote(this_release(), b"test")
    pending.future().add_done_callback(finalize)
    # `__ray_call__` runs outside the actor's event loop, where setting the event would not wake the loop.
    coordinator.__ray_call__.remote(
        lambda self: self._leaving.get_loop().call_soon_threadsafe(lambda: self._session(b"test").ended.set())
    )
    assert isinstance(take.error(), gq.CancelledError)
    wait_until(lambda: live_workers() == [], "the worker's leaving")


def test_was_restarted_emits_no_warning(ray_cluster):
    @ray_cluster.remote(num_cpus=0)
    class Actor:
        def ask(self):
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                return was_restarted(), [str(warning.message) for warning in caught]

    assert ray_cluster.get(Actor.remote().ask.remote()) == (False, [])


def test_watch_rejects_a_local_accumulator_even_without_ray(monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    with gq.SparseConditionalAccumulator("float32") as acc, pytest.raises(gq.InvalidArgumentError, match="on Ray"):
        gqr.watch(acc, {})
