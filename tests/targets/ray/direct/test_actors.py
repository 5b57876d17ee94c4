"""The ports of real actors, the option `direct`, and tasks that wait on direct connections."""

import os
import pickle

import pytest

import gradquorum as gq
from gradquorum.ray import Target
from gradquorum.targets.ray.client.status import fetch_status
from tests.support import TIMEOUT, look_into, wait_until
from tests.targets.ray.direct.cluster import IDS, ONES, announcement_of, connect, counting, handles_of, run_round
from tests.targets.ray.direct.sockets import listening


def pids_of(acc):
    return [look_into(actor, lambda self: os.getpid()) for actor in handles_of(acc)]


@pytest.mark.parametrize("value", [0, 1, None, "no"])
def test_direct_must_be_a_bool(value):
    with pytest.raises(gq.InvalidArgumentError, match=f"direct: expected True or False, got {value!r}"):
        Target(direct=value)


@pytest.mark.parametrize("protocol", [0, pickle.HIGHEST_PROTOCOL])
@pytest.mark.parametrize("direct", [False, True])
def test_direct_survives_pickling_and_shows_if_it_is_off(protocol, direct):
    target = pickle.loads(pickle.dumps(Target(direct=direct), protocol))
    assert target.direct is direct
    assert ("direct=False" in repr(target)) is not direct


def test_target_that_was_pickled_without_direct_gets_the_default():
    _, state = Target(2).__getstate__()
    del state["direct"]
    target = Target.__new__(Target)
    target.__setstate__((None, state))
    assert target.direct is Target().direct is True


@pytest.mark.ray
def test_each_actor_opens_one_port_on_the_nodes_address(ray_cluster):
    with counting(name="direct-on") as acc:
        before = list(map(listening, pids := pids_of(acc)))
        connect(acc)
        for actor, pid, old in zip(handles_of(acc), pids, before, strict=True):
            announcement = announcement_of(actor)
            assert announcement.host == ray_cluster.util.get_node_ip_address() == "127.0.0.1"
            assert listening(pid) == old | {announcement[:2]}
        wait_until(lambda: fetch_status().accumulators["direct-on"].num_direct >= 1, "the status of the connection")
        with pytest.raises(gq.InvalidArgumentError, match=r"expected direct=True, .* got direct=False"):
            counting(Target(direct=False), "direct-on")


@pytest.mark.ray
def test_actors_without_direct_open_no_port_for_anyone(ray_cluster):
    with counting(Target(2, direct=False), "direct-off") as acc:
        before = list(map(listening, pids := pids_of(acc)))
        with counting("ray", "direct-off") as attached, counting(Target(direct=False), "direct-off"):
            for _ in range(10):
                run_round(attached)
        assert list(map(announcement_of, handles_of(acc))) == [None] * 3
        assert list(map(listening, pids)) == before
        assert fetch_status().accumulators["direct-off"].num_direct == 0


@pytest.mark.ray
def test_task_whose_calls_are_all_quick_lets_a_queued_task_run(ray_cluster):
    needs_all_cpus = ray_cluster.remote(num_cpus=ray_cluster.cluster_resources()["CPU"], max_retries=0)

    @needs_all_cpus
    def produce(acc):
        acc.apply_grad(IDS, ONES)

    @needs_all_cpus
    def poll(acc):
        from gradquorum.targets.ray.client import calls

        acc._client._session._patience = calls.SILENCE_SECONDS  # A slow reply must not free the CPU instead.
        while not acc._client._session.coordinator.pool.carries(0):
            acc.num_accumulated()
        produced = produce.remote(acc)
        while not acc.num_accumulated():
            pass
        return [produced]

    with gq.SparseConditionalAccumulator("float64", target="ray") as acc:
        ray_cluster.get(poll.remote(acc), timeout=TIMEOUT)
        assert acc.num_accumulated() == 1


@pytest.mark.ray
def test_tasks_that_wait_on_direct_connections_free_their_cpu(ray_cluster):
    # Each task needs all CPUs. It starts when the one before it is waiting, so no earlier call frees them.
    @ray_cluster.remote(num_cpus=ray_cluster.cluster_resources()["CPU"], max_retries=0)
    def work(sync, group, index):
        session = group._client._session
        with sync.worker(index) as worker:
            for _ in worker:
                while not all([one.pool.carries(0) for one in (session.coordinator, *session.shards)]):
                    group.num_accumulated()
                worker.apply({"emb": (IDS, ONES)})

    members = {"emb": gq.SparseSpec("float64", (16, 2), "SUM")}
    with (
        gq.AccumulatorGroup(members, target="ray", expected_workers=3, max_per_worker=1) as group,
        gq.Parameters(group, gq.optim.SGD(1.0)) as params,
    ):
        tasks = []
        with gq.SyncReplicas(group, 3, num_workers=3, update=params) as sync:
            for index in range(3):
                tasks.append(work.remote(sync, group, index))
                wait_until(lambda: group.num_accumulated() == len(tasks), "the next task's gradient")
            sync.run(10, timeout=TIMEOUT)
        ray_cluster.get(tasks, timeout=TIMEOUT)
        assert (params.export("emb") == -30).all()
