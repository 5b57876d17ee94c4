"""Each accumulator has its own actors, a failed start leaves none behind, and no constructor waits forever."""

import os
import pickle
import signal
import time

import pytest

import gradquorum as gq
from gradquorum.core.system import clock
from gradquorum.ray import Target
from gradquorum.targets.ray.client import calls, session
from tests.support import TIMEOUT, Call, assert_rows, look_into, wait_until

pytestmark = [pytest.mark.ray, pytest.mark.slow]


def sparse(name, reduction_type="SUM", **target):
    return gq.SparseConditionalAccumulator(
        "float64", (5, 1), name, reduction_type=reduction_type, target=Target(**target)
    )


def named(ray, name):
    """Return the actors of the accumulators with this name, with the coordinator first."""
    listed = ray.util.list_named_actors(all_namespaces=True)
    return sorted((one for one in listed if one["name"].split(":")[1:2] == [name]), key=lambda one: one["name"])


def check_mean(acc):
    acc.apply_grad([1], [[2.0]])
    acc.apply_grad([1], [[4.0]])
    assert_rows(acc.take_grad(2, timeout=TIMEOUT), [1], [3])


def test_uncreatable_folder_is_rejected_and_the_name_stays_free(ray_cluster, name):
    with pytest.raises(gq.InvalidArgumentError, match="folder: the directory cannot be created"):
        sparse(name, durability="checkpoint", folder=f"{__file__}/below")
    assert named(ray_cluster, name) == []
    with sparse(name, "MEAN") as acc:
        check_mean(acc)


def test_invalid_ray_resources_raise_invalid_argument(ray_cluster, name):
    with pytest.raises(gq.InvalidArgumentError, match="resources: expected num_cpus"):
        sparse(name, resources={"CPU": 1})
    assert named(ray_cluster, name) == []


def test_killing_the_coordinator_or_a_shard_for_good_ends_all_actors(ray_cluster, name):
    killed = sparse(name, lifetime="detached")
    ray_cluster.kill(killed._client._session.coordinator.actor)
    # `kill` returns before the actor has died, and a live coordinator would reject another spec.
    wait_until(lambda: len(named(ray_cluster, name)) < 2, "the end of the coordinator")
    with sparse(name, "MEAN") as acc:
        check_mean(acc)
        ray_cluster.kill(acc._client._session.coordinator.actor)
        wait_until(lambda: not named(ray_cluster, name), "the end of the shard")
    with sparse(name) as acc:
        ray_cluster.kill(acc._client._session.shards[0].actor)
        # `kill` returns before the actor has died, so an apply could still succeed.
        coordinator = acc._client._session.coordinator
        wait_until(lambda: look_into(coordinator, lambda self: self.recovery.is_lost), "the loss of the shard")
        with pytest.raises((gq.UnavailableError, gq.ClosedError), match=r"cannot run shard 0|has been closed"):
            acc.apply_grad([1], [[1.0]], worker=0, sequence=0)
        wait_until(lambda: not named(ray_cluster, name), "the end of the coordinator")


def test_unschedulable_shards_are_reported_and_removed_on_timeout(ray_cluster, name, monkeypatch):
    making = Call(sparse, name, num_shards=2, resources={"nowhere": 1}, start_timeout=3600)
    wait_until(lambda: len(named(ray_cluster, name)) == 3, "the request for the shards")
    before = named(ray_cluster, name)
    ray_cluster.kill(ray_cluster.get_actor(**before[0]))  # The next coordinator removes the pending shards.
    wait_until(lambda: len(now := named(ray_cluster, name)) == 3 and before[1] not in now, "the second request")
    with pytest.raises(gq.UnavailableError, match=r"shards \[0, 1\], each of which requires \{'nowhere': 1\}"):
        gq.attach(name, Target(start_timeout=0.5))
    assert len(named(ray_cluster, name)) == 3  # The first constructor is still waiting.

    for module in (clock, calls, session):
        monkeypatch.setattr(module, "monotonic", lambda: time.monotonic() + 3600)
    assert "start_timeout" in str(making.error())
    assert named(ray_cluster, name) == []


def test_accumulator_survives_placement_group_removal_and_a_timed_out_attach(ray_cluster, name):
    from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

    @ray_cluster.remote(num_cpus=1)
    def trial():
        acc = gq.SparseConditionalAccumulator("float64", (5, 1), name, target=Target(lifetime="detached"))
        acc.apply_grad([1], [[1.0]])

    group = ray_cluster.util.placement_group([{"CPU": 1}])
    capturing = PlacementGroupSchedulingStrategy(group, placement_group_capture_child_tasks=True)
    ray_cluster.get(trial.options(scheduling_strategy=capturing).remote(), timeout=TIMEOUT)
    ray_cluster.util.remove_placement_group(group)
    acc = Call(gq.attach, name, "ray").result()
    coordinator = acc._client._session.coordinator
    assert look_into(coordinator, lambda self: ray_cluster.util.get_current_placement_group()) is None

    acc._client.address = Target(start_timeout=0.1)
    process = look_into(coordinator, lambda self: os.getpid())
    os.kill(process, signal.SIGSTOP)
    try:
        with pytest.raises(gq.UnavailableError, match=r"coordinator does not answer.*ray\.kill"):
            pickle.loads(pickle.dumps(acc))
    finally:
        os.kill(process, signal.SIGCONT)
    assert acc.close(for_all=True) == 1
