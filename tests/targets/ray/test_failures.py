"""If any process dies, each accepted gradient is either taken once or reported lost once, and no call hangs."""

import os

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.accumulator import control
from gradquorum.ray import watch
from gradquorum.targets.ray.coordinator.committed import CommittedState
from gradquorum.targets.ray.protocol.messages import Rows
from tests.support import Call, assert_rows, look_into, num_blocked, wait_for_waiters, wait_until
from tests.targets.ray.paths import connect_at_once

pytestmark = [pytest.mark.ray, pytest.mark.slow]


@pytest.fixture(params=[pytest.param("shard", marks=pytest.mark.representative), "coordinator"])
def strike(request, ray_cluster, actors):
    """Return a function that kills a shard or the coordinator of an accumulator, and waits for the restart."""

    def kill(acc):
        coordinator, shards = actors(acc)
        client = acc._client._session
        before = client.incarnation
        ray_cluster.kill(shards[-1] if request.param == "shard" else coordinator, no_restart=False)
        wait_until(lambda: acc.global_step >= 0 and client.incarnation > before, "the next incarnation")

    return kill


def offer(acc, worker, sequence, **options):
    return acc.apply_grad([worker, 50], [[1.0], [10.0**sequence]], worker=worker, sequence=sequence, **options)


def error_of(call, *arguments, **options):
    """Return the UnavailableError that a call raises."""
    with pytest.raises(gq.UnavailableError) as caught:
        call(*arguments, **options)
    return caught.value


@pytest.mark.one_case
def test_restart_fails_a_waiting_take_and_tells_each_worker_what_to_resend(make, strike):
    acc = make()
    take = Call(acc.take_grad, 3)
    wait_for_waiters(acc, 1)
    assert offer(acc, 1, 0)
    assert offer(acc, 2, 0)
    strike(acc)
    assert isinstance(take.error(), gq.UnavailableError)
    assert error_of(acc.last_sequence, 1).resend == ((1, 0),)
    assert error_of(offer, acc, 2, 1).resend == ((2, 0),)
    assert acc.num_accumulated() == 0
    for worker, sequence in ((1, 0), (2, 0), (2, 1)):
        assert offer(acc, worker, sequence)
    assert_rows(acc.take_grad(3, timeout=30), [1, 2, 50], [1, 2, 12])


@pytest.mark.one_case
@pytest.mark.parametrize(
    "strike", ["shard", pytest.param("coordinator", marks=pytest.mark.representative)], indirect=True
)
def test_sequence_numbers_roll_back_to_the_last_delivered_take(make, strike):
    acc = make()
    acc.set_global_step(5)
    assert offer(acc, 1, 0, local_step=5)
    acc.take_grad(1)
    acc.publish()
    assert offer(acc, 1, 1, local_step=6)
    strike(acc)
    assert error_of(acc.last_sequence, 1).resend == ((1, 1),)
    assert acc.last_sequence(1) == 0
    assert (acc.global_step, acc.published_step) == (6, 6)
    assert offer(acc, 1, 0).status is gq.ApplyStatus.DUPLICATE
    assert offer(acc, 1, 1, local_step=6).status is gq.ApplyStatus.ACCEPTED
    assert_rows(acc.take_grad(1, timeout=30), [1, 50], [1, 10])


@pytest.mark.one_case
def test_undelivered_round_is_aborted_and_its_step_is_rolled_back(make, strike):
    acc = make()
    assert offer(acc, 1, 0)

    def cut_off(merged):
        strike(acc)
        return merged

    error_of(acc._client.take, 1, None, False, cut_off)
    assert acc.global_step == 0
    assert error_of(acc.last_sequence, 1).resend == ((1, 0),)
    assert offer(acc, 1, 0)
    assert_rows(acc.take_grad(1, timeout=30), [1, 50], [1, 1])


@pytest.mark.one_case
def test_wait_published_reports_lost_gradients_after_a_restart(make, strike, run_thread):
    acc = make()

    def work():
        offer(acc, 1, 0)
        acc.wait_published(1)

    call = run_thread(work)
    wait_until(lambda: acc.num_accumulated() == 1)
    strike(acc)
    assert isinstance(call.error(), gq.UnavailableError)
    assert call.error().resend == ((1, 0),)


@pytest.mark.one_case
def test_gradients_without_a_sequence_are_counted_in_the_error(make, strike):
    acc = make()
    acc.apply_grad([1], [[1.0]])
    acc.take_grad(1)
    acc.apply_grad([1], [[1.0]], local_step=None)
    strike(acc)
    assert error_of(acc.apply_grad, [1], [[1.0]], local_step=None).num_lost == 1


@pytest.mark.one_case
def test_lost_gradient_is_counted_if_its_apply_has_waited_for_a_take(make, strike):
    acc, row = make(row=(1000,), max_bytes=12_000, on_full="block"), np.ones((1, 1000))
    acc.apply_grad([0], row)
    waiting = Call(acc.apply_grad, [1], row, local_step=None)
    wait_until(lambda: num_blocked(acc) == 1, "the blocked apply")
    assert acc.take_grad(1).indices.tolist() == [0]
    assert waiting.result()
    strike(acc)
    assert error_of(acc.apply_grad, [1], row, local_step=None).num_lost == 1


@pytest.mark.one_case
def test_restart_raises_nothing_for_a_worker_without_pending_gradients(make, strike):
    acc = make()
    assert offer(acc, 1, 0)
    acc.take_grad(1)
    strike(acc)
    assert offer(acc, 1, 1, local_step=None)
    assert_rows(acc.take_grad(1, timeout=30), [1, 50], [1, 10])


def test_shards_free_the_rows_of_a_process_that_dies_mid_apply(ray_cluster, make, actors):
    acc = make(2)
    _, shards = actors(acc)

    @ray_cluster.remote(num_cpus=0)
    class Worker:
        def __init__(self):
            connect_at_once()

        def die_halfway(self, acc):
            client = acc._client._session
            rows = {client.new_number(): {0: Rows(np.array([1]), np.ones((1, 1)))}}
            for shard in client.shards:
                client.get(shard.put.remote(client.incarnation, client.token, rows))

        def die(self):
            os._exit(1)

    worker = Worker.remote()
    ray_cluster.get(worker.die_halfway.remote(acc))

    def held():
        return sum([look_into(shard, lambda self: len(self._held)) for shard in shards])

    assert held() == 2
    worker.die.remote()
    wait_until(lambda: held() == 0, "empty shards")
    assert acc.num_accumulated() == 0


def test_accepted_gradient_outlives_the_process_that_applied_it(ray_cluster, make):
    acc = make()

    @ray_cluster.remote(num_cpus=0)
    class Worker:
        def __init__(self):
            connect_at_once()

        def offer(self, acc):
            rows = np.arange(64 * 1024, dtype=np.float64).reshape(-1, 1)  # Ray would share their memory.
            acc.apply_grad(np.arange(64 * 1024) % 100, rows)

        def die(self):
            os._exit(1)

    worker = Worker.remote()
    ray_cluster.get(worker.offer.remote(acc))
    worker.die.remote()
    wait_until(lambda: _is_dead(ray_cluster, worker), "its death")
    result = acc.take_grad(1, timeout=30)
    assert result.values.sum() == np.arange(64 * 1024, dtype=np.float64).sum()


def _is_dead(ray, worker):
    try:
        ray.get(worker.die.remote())
    except ray.exceptions.RayActorError:
        return True
    return False


def test_taker_that_dies_loses_no_round(ray_cluster, make):
    acc = make()
    assert offer(acc, 1, 0)

    @ray_cluster.remote(num_cpus=0)
    class Taker:
        def __init__(self):
            connect_at_once()

        def take(self, acc):
            acc._client.take(1, None, False, lambda merged: os._exit(1))

    with pytest.raises(ray_cluster.exceptions.RayActorError):
        ray_cluster.get(Taker.remote().take.remote(acc))
    assert_rows(acc.take_grad(1, timeout=30), [1, 50], [1, 1])
    assert acc.global_step == 1


def test_delivered_round_is_not_taken_again_after_its_taker_dies(ray_cluster, make):
    acc = make()
    assert offer(acc, 1, 0)

    @ray_cluster.remote(num_cpus=0)
    class Taker:
        def __init__(self):
            connect_at_once()

        def take(self, acc):  # The main thread may still give the round back until its next take.
            return acc.take_grad(1).num_gradients, acc._client._session.token

        def die(self):
            os._exit(1)

    taker = Taker.remote()
    number, _ = ray_cluster.get(taker.take.remote(acc))
    assert number == 1
    sessions = look_into(acc._client._session.coordinator, lambda self: len(self._sessions))
    taker.die.remote()
    wait_until(
        lambda: look_into(acc._client._session.coordinator, lambda self: len(self._sessions)) < sessions,
        "the end of its session",
    )
    assert acc.num_undelivered == 0
    assert offer(acc, 1, 1, local_step=None)
    assert_rows(acc.take_grad(1, timeout=30), [1, 50], [1, 10])


@pytest.mark.one_case
def test_replacement_worker_is_told_about_its_predecessors_lost_gradients(ray_cluster, make, strike):
    acc = make()

    @ray_cluster.remote(num_cpus=0)
    class Worker:
        def __init__(self):
            connect_at_once()

        def work(self, acc):
            assert offer(acc, 1, 0)
            assert offer(acc, 1, 1)

        def die(self):
            os._exit(1)

    worker = Worker.remote()
    ray_cluster.get(worker.work.remote(acc))
    worker.die.remote()
    assert acc.last_sequence(1) == 1  # This holds whether or not the death has been noticed.
    strike(acc)
    assert error_of(offer, acc, 1, 2).resend == ((1, 0), (1, 1))
    assert acc.last_sequence(1) == -1
    for sequence in range(3):
        assert offer(acc, 1, sequence)
    assert_rows(acc.take_grad(3, timeout=30), [1, 50], [3, 111])


def test_idle_handle_stays_usable_when_another_closes_after_a_restart(ray_cluster, make, actors, name):
    acc = make()
    coordinator, _ = actors(acc)
    client = acc._client._session
    before = client.incarnation

    @ray_cluster.remote(num_cpus=0)
    def attach_and_close():
        gq.attach(name, "ray").close()

    ray_cluster.kill(coordinator, no_restart=False)
    ray_cluster.get(attach_and_close.remote())
    wait_until(lambda: client.incarnation > before, "the next incarnation, though nothing is asked")
    assert offer(acc, 1, 0)


@pytest.mark.usefixtures("pooled")
@pytest.mark.parametrize("who", ["worker", "taker"])
def test_shard_with_a_different_incarnation_aborts_the_round(ray_cluster, make, who):
    acc = make(2)
    assert offer(acc, 1, 0)
    client = acc._client._session
    later = CommittedState(None).record()[0]._replace(incarnation=client.incarnation + 1)
    ray_cluster.get(client.shards[0].begin.remote(later))  # Simulate an unnoticed restart.
    if who == "taker":
        error_of(acc.take_grad, 1)
    assert error_of(acc.apply_grad, list(range(100)), np.ones((100, 1)), worker=1, sequence=1).resend == ((1, 0),)


@pytest.mark.usefixtures("pooled")
def test_take_abandoned_before_it_arrives_takes_nothing(make):
    acc = make()
    assert offer(acc, 1, 0)
    client = acc._client._session
    take = client.new_number()
    client.get(client.coordinator.give_back.remote(client.token, take))
    terms = client.token, client.incarnation, acc._client._number, take, 1, None, False
    client.get(client.coordinator.take.remote(*terms), timeout=60)
    assert acc.num_accumulated() == 1


def test_take_raises_when_too_few_workers_remain(ray_cluster, make):
    acc = make(expected_workers=2, max_per_worker=1)

    @ray_cluster.remote(num_cpus=0)
    class Worker:
        def __init__(self):
            connect_at_once()

        def join(self, acc, name):
            self.worker = acc.worker(name)

        def die(self):
            os._exit(1)

    workers = [Worker.remote() for _ in range(2)]
    ray_cluster.get([worker.join.remote(acc, i) for i, worker in enumerate(workers)])
    take = Call(acc.take_grad, 2)
    wait_for_waiters(acc, 1)
    workers[1].die.remote()
    error = take.error()
    assert isinstance(error, gq.UnavailableError)
    assert error.left == (1,)


@pytest.mark.usefixtures("pooled")
def test_internal_actor_error_raises_instead_of_hanging(make):
    class Unknown(control.GlobalStep, frozen=True):
        """An operation that the coordinator does not know."""

    acc = make()
    with pytest.raises(gq.GradQuorumError, match="KeyError"):
        acc._client.control(Unknown())


def test_finished_worker_does_not_rejoin_when_a_shard_dies(ray_cluster, make, actors):
    acc = make(expected_workers=2, max_per_worker=1)

    @ray_cluster.remote(num_cpus=0)
    def work(acc):
        return acc.worker(7).apply_grad([1], [[1.0]]).status.name

    call = work.remote(acc)
    watch(acc, {7: call})
    assert ray_cluster.get(call) == "ACCEPTED"
    wait_until(lambda: acc.num_workers == 0, "the end of the worker")
    acc.take_grad(1)
    _, shards = actors(acc)
    before = acc._client._session.incarnation
    ray_cluster.kill(shards[0], no_restart=False)
    wait_until(lambda: acc.global_step and acc._client._session.incarnation > before, "the next incarnation")
    assert acc.num_workers == 0
