"""A coordinator holds the reply to an apply with `wait=True`: deaths, Ctrl-C, saves and other releases."""

import inspect
import os
import signal

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.errors import GradientsLostError
from gradquorum.core.rounds.records import WaitStats
from gradquorum.ray import Target
from gradquorum.targets import polling
from gradquorum.targets.ray.client import session
from gradquorum.targets.ray.client.calls import Caller
from gradquorum.targets.ray.coordinator.actor import Coordinator
from gradquorum.targets.ray.protocol.messages import Opened
from gradquorum.targets.ray.shard import Shard
from tests.loops import ROW, record_calls, wait_for_workers
from tests.support import TIMEOUT, Call, assert_rows, wait_until
from tests.targets.ray.support import num_held

pytestmark = [pytest.mark.ray, pytest.mark.slow]

Status = gq.ApplyStatus
METHODS_OF_0_10 = """
__init__ _clean_up_after_death _close _end _end_if_never_opened _end_if_no_clients _end_if_no_handles _get _kill _open
_session _watch abandon await_take close control deliver enqueue give_back join_worker keepalive leave load_state norms
offer open pause_updates resume resume_updates state status take update wait_for_death wait_published watch_worker
withdraw withdraw_offer
"""
SHARD_METHODS_OF_0_10 = """
__init__ _block _find _logs _merged _run_on_blocks begin compact end_session export free hold keepalive lookup merge
merge_remotely norm norms on_tables put record reserve rollback_point update
"""
GRADIENT = {"emb": ROW}


def table(num_workers, **options):
    """Return a group, and its parameters on one shard."""
    members = {"emb": gq.SparseSpec("float64", (5, 1), "SUM")}
    group = gq.AccumulatorGroup(
        members, target=Target(1), expected_workers=num_workers, max_per_worker=1, order="worker"
    )
    return group, gq.Parameters(group, gq.optim.SGD(1.0), init={"emb": np.zeros((5, 1))}, **options)


def restart(ray, acc, victim):
    """Kill the accumulator's "shard" or "coordinator", and wait until it works again."""
    client = acc._target._client
    before = client.incarnation
    ray.kill(client.shards[-1] if victim == "shard" else client.coordinator, no_restart=False)
    wait_until(lambda: acc.global_step >= 0 and client.incarnation > before, "the next incarnation")


def test_rollback_returns_the_receipt_and_the_loop_then_reports_the_gradient(ray_cluster, make):
    acc = make(1)
    worker = acc.worker(0)
    call = Call(worker.apply_grad, *ROW, wait=True)
    wait_for_workers(acc)
    restart(ray_cluster, acc, "shard")
    assert call.result().status is Status.ACCEPTED
    with pytest.raises(gq.UnavailableError) as caught:
        next(iter(worker))
    assert caught.value.resend == ((0, 0),)
    assert Call(next, iter(worker)).result() == 0
    assert worker.apply_grad(*ROW)
    assert_rows(acc.take_grad(1, timeout=TIMEOUT), [1], [1])


def test_gradient_is_still_tracked_after_its_wait_has_timed_out(ray_cluster, make):
    acc = make(1)
    assert acc.worker(0).apply_grad(*ROW, wait=True, timeout=0.01)
    restart(ray_cluster, acc, "shard")
    with pytest.raises(gq.UnavailableError) as caught:
        acc.last_sequence(0)
    assert caught.value.resend == ((0, 0),)


@pytest.mark.parametrize("durability", [None, "checkpoint"])
def test_gradient_counts_once_if_the_coordinator_dies_during_the_wait(ray_cluster, name, tmp_path, durability):
    pytest.importorskip("safetensors")
    target = Target(1, durability=durability, folder=durability and tmp_path)
    acc = gq.SparseConditionalAccumulator("float64", (5, 1), name, reduction_type="SUM", target=target)
    try:
        worker = acc.worker(0)
        call = Call(worker.apply_grad, *ROW, wait=True)
        wait_for_workers(acc)
        restart(ray_cluster, acc, "coordinator")
        wait_for_workers(acc)
        assert acc.stats().duplicate == (1 if durability else 0)  # The gradient was saved before the wait.
        assert_rows(acc.take_grad(1, timeout=TIMEOUT), [1], [1])
        acc.publish()
        assert (call.result().status, call.result().step) == (Status.ACCEPTED, 0)
        assert (next(iter(worker)), acc.num_accumulated()) == (1, 0)
    finally:
        acc.close(for_all=True)


@pytest.mark.parametrize("for_all", [False, True])
def test_close_that_ends_the_actors_does_not_hide_the_receipt(make, for_all):
    acc = make(1)
    workers = [acc.worker(index) for index in range(4)]
    calls = [Call(lambda one: [one.apply_grad(*ROW, wait=True).status for _ in one], worker) for worker in workers]
    wait_for_workers(acc, 4)
    assert acc.close(for_all) == 4
    assert [call.result() for call in calls] == [[Status.ACCEPTED]] * 4


def test_death_of_a_waiting_worker_is_noticed(ray_cluster, make):
    acc = make(1, expected_workers=2, max_per_worker=1)

    @ray_cluster.remote(num_cpus=0)
    class Worker:
        def work(self, acc):
            acc.worker(1).apply_grad([1], [[1.0]], wait=True)

    worker = Worker.remote()
    worker.work.remote(acc)
    wait_for_workers(acc)
    ray_cluster.kill(worker)
    wait_until(lambda: acc.num_workers == 0, "the end of the worker")
    wait_for_workers(acc, 0)
    assert_rows(acc.take_grad(1, timeout=TIMEOUT), [1], [1])


@pytest.mark.usefixtures("pooled")
def test_ctrl_c_during_the_wait_names_the_outcome_and_a_retry_counts_once(make):
    acc = make()
    worker = acc.worker(0)

    def interrupt():
        wait_for_workers(acc)
        os.kill(os.getpid(), signal.SIGINT)

    with pytest.raises(KeyboardInterrupt) as caught:
        Call(interrupt)
        worker.apply_grad(*ROW, wait=True)
    assert caught.value.__notes__ == ["the gradient was already processed: ACCEPTED"]
    wait_for_workers(acc, 0)
    retry = Call(worker.apply_grad, *ROW, wait=True)
    wait_for_workers(acc)
    assert_rows(acc.take_grad(1, timeout=TIMEOUT), [1], [1])
    acc.publish()
    assert (retry.result().first_status, acc.num_accumulated()) == (Status.ACCEPTED, 0)


@pytest.mark.usefixtures("pooled")
def test_workers_gradient_counts_once_if_its_reply_is_lost(make, monkeypatch):
    from ray.exceptions import ActorUnavailableError

    acc = make()
    worker, client = acc.worker(0), acc._target._client
    wait, lost = client.wait, []

    def lose_the_first_reply(*arguments):
        answer = wait(*arguments)
        if not lost:
            lost.append(answer)
            raise ActorUnavailableError("the connection broke", None)
        return answer

    monkeypatch.setattr(client, "wait", lose_the_first_reply)
    assert worker.apply_grad(*ROW).status is Status.ACCEPTED
    assert (len(lost), acc.num_accumulated()) == (1, 1)


@pytest.mark.usefixtures("pooled")
def test_shards_free_a_stale_gradient_while_its_reply_is_held(make):
    acc = make(1)
    worker = acc.worker(0)
    worker.begin()
    acc.set_global_step(1)
    call = Call(worker.apply_grad, *ROW, wait=True)
    wait_for_workers(acc)
    wait_until(lambda: num_held(acc) == 0, "the rows to be freed")
    acc.publish()
    assert call.result().status is Status.STALE


@pytest.mark.usefixtures("pooled")
def test_lookup_after_a_held_reply_sees_the_update(actors):
    acc, params = table(1)
    actors(acc)

    def work():
        seen = []
        with sync.worker(0) as worker:
            for _ in worker:
                seen.append(params.lookup({"emb": [1]})["emb"].item())
                worker.apply(GRADIENT, wait=True)
        return seen

    with gq.SyncReplicas(acc, 1, num_workers=1, update=params) as sync:
        call = Call(work)
        assert sync.run(5, timeout=TIMEOUT) == 5
    assert call.result()[:5] == [0, -1, -2, -3, -4]


@pytest.mark.usefixtures("pooled")
def test_worker_polls_a_coordinator_of_an_earlier_release(make, monkeypatch):
    acc, calls = make(), record_calls(monkeypatch)
    monkeypatch.setattr(acc._target._client, "version", 1)
    monkeypatch.setattr(polling, "REPEAT_SECONDS", 0.01)
    worker = acc.worker(0)
    call = Call(lambda: [worker.apply_grad(*ROW, wait=True).step for _ in worker])
    wait_until(lambda: calls.get(call._thread, []).count("wait_published") > 1, "two polls")
    assert acc.discard() == 1
    for _ in range(2):
        assert_rows(acc.take_grad(1, timeout=TIMEOUT), [1], [1])
        acc.publish()
    wait_until(acc.num_accumulated)
    acc.close()
    assert call.result() == [0, 0, 1, 2]
    assert "control" in calls[call._thread]


@pytest.mark.usefixtures("pooled")
def test_client_opens_a_coordinator_that_knows_no_version(make, monkeypatch):
    submit = Caller.submit

    def submit_to_earlier_release(self, method, *arguments):
        if method._method_name == "open" and len(arguments) >= 5:
            arguments = (*arguments[:4], "not a version")  # The coordinator raises a TypeError, as release 0.10 does.
        return submit(self, method, *arguments)

    monkeypatch.setattr(Caller, "submit", submit_to_earlier_release)
    acc = make()
    assert not acc._target._client.paces_workers
    assert acc.apply_grad(*ROW)


@pytest.mark.parametrize(
    ("actor", "methods"), [(Coordinator, METHODS_OF_0_10), (Shard, SHARD_METHODS_OF_0_10)], ids=["coordinator", "shard"]
)
def test_actor_has_no_method_that_release_0_10_lacks(actor, methods):
    # Ray rebuilds the class in each client, and fails if the client's release lacks a method.
    assert {name for name, _ in inspect.getmembers(actor, inspect.isfunction)} <= set(methods.split())


@pytest.mark.usefixtures("pooled")
def test_coordinator_rejects_a_newer_version_of_the_protocol(make, monkeypatch):
    acc, version = make(), session.VERSION
    monkeypatch.setattr(acc._target._client, "version", version + 1)
    words = f"uses version {version} of the protocol, but this process uses version {version + 1}; install the same"
    with pytest.raises(gq.GradQuorumError, match=words):
        make()
    assert acc.apply_grad(*ROW)


@pytest.mark.usefixtures("pooled")
def test_client_opens_a_coordinator_of_version_2_and_logs_its_counts(make, monkeypatch, caplog):
    get, calls = Caller.get, []

    def get_from_earlier_release(self, call, timeout=None):
        answer = get(self, call, timeout)
        if isinstance(answer, Opened) and self.version > 2:
            raise gq.GradQuorumError("the accumulator uses version 2 of the protocol, but this process uses version 3")
        calls.append(type(answer))
        return answer

    monkeypatch.setattr(Caller, "get", get_from_earlier_release)
    monkeypatch.setattr("gradquorum.targets.futures.FIRST_LOG_SECONDS", 0.01)
    acc = make()
    assert acc._target._client.version == 2
    call = Call(acc.take_grad, 1)
    wait_until(lambda: "have 0, need 1 at step 0" in caplog.text, "a line in the log")
    assert acc.apply_grad(*ROW)
    assert call.result().num_gradients == 1
    assert WaitStats in calls


@pytest.mark.parametrize("wait", [False, True], ids=["loop waits", "apply waits"])
def test_loops_repeat_a_step_whose_gradients_are_lost(ray_cluster, actors, tmp_path, wait):
    pytest.importorskip("safetensors")
    acc, params = table(2, checkpoint=tmp_path / "saved", checkpoint_every=1)
    actors(acc)
    sync = gq.SyncReplicas(acc, 2, num_workers=2, update=params)

    def work(worker):
        with worker:
            for _ in worker:
                worker.apply(GRADIENT, wait=wait)

    calls = Call(work, sync.worker(0)), Call(work, acc.worker(1))
    assert sync.run(1, timeout=TIMEOUT) == 1
    wait_until(lambda: acc.num_accumulated() == 2)
    wait_for_workers(acc, 2)
    restart(ray_cluster, acc, "shard")
    with pytest.raises(gq.UnavailableError, match="rolled back to the checkpoint of step 1"):
        sync.run(1, timeout=TIMEOUT)
    assert sync.run(1, timeout=TIMEOUT) == 1
    assert params.lookup({"emb": [1]})["emb"].tolist() == [[-4.0]]
    sync.close()
    assert [call.error() for call in calls] == [None, None]


def test_worker_without_a_loop_is_told_to_resend_its_lost_gradient(ray_cluster, actors, tmp_path):
    pytest.importorskip("safetensors")
    acc, params = table(2, checkpoint=tmp_path / "saved", checkpoint_every=1)
    actors(acc)
    workers = acc.worker(0), acc.worker(1)
    assert all(worker.apply(GRADIENT) for worker in workers)
    params.update(2, timeout=TIMEOUT)
    workers[1].begin()
    assert workers[1].apply(GRADIENT)
    restart(ray_cluster, acc, "shard")
    with pytest.raises(GradientsLostError) as caught:
        workers[1].apply(GRADIENT)
    assert caught.value.resend == ((1, 1),)


def test_loop_without_parameters_raises_if_its_gradient_is_lost(ray_cluster, make):
    acc = make(1)
    worker = acc.worker(0)
    call = Call(lambda: [worker.apply_grad(*ROW, wait=True) for _ in worker])
    wait_for_workers(acc)
    restart(ray_cluster, acc, "shard")
    assert call.error().resend == ((0, 0),)
