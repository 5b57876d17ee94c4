"""An epoch ends only when its batches are trained, whichever actor dies, and a stopped coordinator hangs no call."""

import contextlib
import os
import signal

import pytest

import gradquorum as gq
from gradquorum.core.rounds.records import Finish
from gradquorum.ray import Target
from tests.contract.test_epochs import awaited_in, dead_in
from tests.replicas import apply_and_leave, begin_and_apply, ignore
from tests.support import TIMEOUT, look_into, wait_for_waiters, wait_until
from tests.targets.ray.support import stopped
from tests.targets.ray.test_failures import strike  # noqa: F401

# ruff: noqa: F811

pytestmark = [pytest.mark.ray, pytest.mark.slow]

TWO_WORKERS = {"expected_workers": 2, "max_per_worker": 1}


def make_sync(name, folder=None):
    target = Target(2, durability=folder and "checkpoint", folder=folder)
    acc = gq.SparseConditionalAccumulator("float32", (10, 1), name, target=target, **TWO_WORKERS)
    return gq.SyncReplicas(acc, "all", num_workers=2, update=ignore)


def test_finished_worker_counts_as_dead_if_a_restart_loses_its_last_gradient(name, strike, run_thread):
    with make_sync(name) as sync:
        run_thread(apply_and_leave, sync, 0).result()
        sync.worker(1).leave()
        strike(sync.group)
        assert dead_in(sync) == (0,)
        with pytest.raises(gq.UnavailableError):  # The process that sent the gradient hears of its loss once.
            sync.worker(0)
        with sync.worker(0) as worker:
            assert worker.position == 0
            begin_and_apply(worker)
        assert sync.run(None, timeout=TIMEOUT) == 1


@pytest.mark.one_case
def test_durable_epoch_ends_although_an_actor_dies_after_its_workers_have_finished(name, strike, tmp_path):
    with make_sync(name, tmp_path) as sync:
        apply_and_leave(sync, 0)
        apply_and_leave(sync, 1)
        strike(sync.group)
        assert sync.run(None, timeout=TIMEOUT) == 1
        assert awaited_in(sync) == (0, 1)


@pytest.mark.parametrize("is_durable", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_worker_that_dies_while_the_coordinator_is_down_leaves(ray_cluster, name, actors, tmp_path, is_durable):
    class Holder:
        def join(self, sync):
            self.worker = sync.worker(1)

    with make_sync(name, tmp_path if is_durable else None) as sync:
        coordinator, _ = actors(sync.group)
        sync.group.apply_grad([0], [[1.0]], worker=0)  # This worker has no handle, but must stay.
        sync.group.take_grad(1)
        sync.group.apply_grad([0], [[1.0]], local_step=-1, worker=0)  # The reply says that nothing is in flight.
        holder = ray_cluster.remote(num_cpus=0)(Holder).remote()
        ray_cluster.get(holder.join.remote(sync), timeout=TIMEOUT)
        before = sync.group._client._session.incarnation
        with stopped(coordinator) as process:
            ray_cluster.kill(holder)
            os.kill(process, signal.SIGKILL)
        wait_until(lambda: sync.group.num_workers and sync.group._client._session.incarnation > before)
        assert sync.group.num_workers == 2
        look_into(coordinator, lambda self: setattr(self.recovery, "_reconnected_by", 0.0))
        wait_until(lambda: sync.group.num_workers == 1)
        sync.group._client.leave(0, Finish())
        with pytest.raises(gq.UnavailableError, match="these have died: 1 has not reconnected"):
            sync.run(None, timeout=TIMEOUT)


def test_late_restart_that_joins_first_does_not_finish_its_namesake(ray_cluster, name):
    class Holder:
        def train(self, sync):
            self.worker = sync.worker(0)
            self.worker.begin()
            self.worker.apply(([0], [[1.0]]))

    with make_sync(name) as sync:
        holder = ray_cluster.remote(num_cpus=0)(Holder).remote()
        with sync.worker(0) as late:
            assert late.position == 0
            ray_cluster.get(holder.train.remote(sync), timeout=TIMEOUT)
        assert sync.group.num_workers == 1
        ray_cluster.kill(holder)


def test_position_of_another_number_of_workers_stays_unreadable_after_a_restart(name, strike, tmp_path):
    members = {"emb": gq.SparseSpec("float32", (10, 1))}
    group = gq.AccumulatorGroup(members, expected_workers=4)
    with gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=tmp_path) as params:
        group.worker(0).apply({})
        params.update(1)
    group = gq.AccumulatorGroup(members, name, target=Target(2), **TWO_WORKERS)
    with gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=tmp_path) as params:
        strike(group)
        params.lookup({"emb": [0]})
        with pytest.raises(gq.InvalidArgumentError, match="positions of 4 workers"):
            _ = group.worker(0).position


def test_calls_raise_while_the_coordinator_is_stopped_and_lose_nothing(make, actors, impatient):
    acc = make()
    acc.apply_grad([3], [[1.0]])
    with stopped(actors(acc)[0]), impatient():
        for call in lambda: acc.take_grad(1, timeout=0.1), acc.num_accumulated, lambda: acc.take_grad(1):
            with pytest.raises(gq.UnavailableError, match="has not answered for 1 s"):
                call()
    assert acc.take_grad(1, timeout=TIMEOUT).indices.tolist() == [3]


def test_first_ctrl_c_ends_a_take_while_the_coordinator_is_stopped(make, actors, run_thread):
    def stop_and_interrupt():
        wait_for_waiters(acc, 1)
        stack.enter_context(stopped(actors(acc)[0]))
        os.kill(os.getpid(), signal.SIGINT)

    acc = make()
    with contextlib.ExitStack() as stack, pytest.raises(KeyboardInterrupt):
        run_thread(stop_and_interrupt)
        acc.take_grad(1)
    acc.apply_grad([3], [[1.0]])
    assert acc.take_grad(1, timeout=TIMEOUT).indices.tolist() == [3]
