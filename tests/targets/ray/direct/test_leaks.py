"""On a cluster, neither descriptors nor memory pile up."""

import gc
import os
import sys
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.targets.ray.local_cluster import confined
from tests.interpreters import run_python
from tests.support import TIMEOUT, Call, look_into, wait_until
from tests.targets.ray.direct.cluster import IDS, announcement_of, connect, counting, handles_of, run_round
from tests.targets.ray.direct.sockets import connections_to, tcp_sockets

pytestmark = pytest.mark.ray


def ports_of(acc):
    return [announcement_of(actor).port for actor in handles_of(acc)]


def test_last_close_ends_the_connections_although_the_actors_live_on(ray_cluster):
    target = gq.ray.Target(lifetime="detached")
    first, second = counting(target, "direct-closed"), counting(target, "direct-closed")
    try:
        ports, pid = ports_of(first), look_into(handles_of(first)[0], lambda self: os.getpid())
        connect(first)
        for _ in range(10):
            Call(run_round, first).result()
        first.close()
        assert 2 <= len(connections_to(*ports)) <= 6
        second.close()
        wait_until(lambda: not connections_to(*ports), "the closing of this side")
        wait_until(lambda: not any(one.peer_port for one in tcp_sockets(pid) if one.port == ports[0]), "the other side")
    finally:
        counting(target, "direct-closed").close(for_all=True)


def test_closing_parameters_and_their_group_ends_the_connections(ray_cluster):
    with gq.AccumulatorGroup({"emb": gq.SparseSpec("float64", (16, 2))}, target="ray") as group:
        ports, params = ports_of(group), gq.Parameters(group, gq.optim.SGD())
    with params:  # The shards outlive the group.
        wait_until(lambda: params.lookup({"emb": IDS}) and connections_to(*ports), "a connection")
    wait_until(lambda: not connections_to(*ports), "the closing")


@pytest.mark.parametrize("victim", [0, 1], ids=["coordinator", "shard"])
def test_restart_ends_the_old_connections_and_steps_go_directly_again(ray_cluster, ray_calls, victim):
    def has_recovered():
        acc.num_accumulated()
        return acc._client._session.incarnation != incarnation

    with counting() as acc:
        ray_calls.assert_none_after_warm_up(lambda: run_round(acc))
        pids = ["self", look_into(handles_of(acc)[0], lambda self: os.getpid())][: 1 + victim]
        port, incarnation = ports_of(acc)[victim], acc._client._session.incarnation
        before = [{one for one in tcp_sockets(pid) if one.peer_port == port} for pid in pids]
        ray_cluster.kill(handles_of(acc)[victim].actor, no_restart=False)
        wait_until(has_recovered, "the recovery")
        ray_calls.add_actors(acc)
        ray_calls.assert_none_after_warm_up(lambda: run_round(acc))
        assert before[0]
        assert not any(old & tcp_sockets(pid) for pid, old in zip(pids, before, strict=True))


FORK_AND_SHUTDOWN = """
import os
import sys
import ray
import gradquorum as gq
from tests.targets.ray.direct.cluster import connect, counting, handles_of, run_round
from tests.targets.ray.direct.sockets import descriptors

ray.init(sys.argv[1], log_to_driver=False)
acc = counting()
run_round(acc)
connect(acc)
ours = {os.readlink(f"/proc/self/fd/{one.pool._idle[0].descriptor}") for one in handles_of(acc)}
if not (child := os.fork()):
    try:
        acc.num_accumulated()
    except gq.ClosedError:
        print("in the child:", len(ours & set(descriptors())), flush=True)
    os._exit(0)
os.waitpid(child, 0)
run_round(acc)
print("in the parent:", len(ours & set(descriptors())))
ray.shutdown()
print("after the shutdown:", len(ours & set(descriptors())))
"""


@pytest.mark.long
def test_fork_and_shutdown_leave_no_connections(ray_cluster):
    with confined():
        run = run_python("-c", FORK_AND_SHUTDOWN, ray_cluster.get_runtime_context().gcs_address)
    assert run.stdout.splitlines() == ["in the child: 0", "in the parent: 2", "after the shutdown: 0"], run.stderr


@pytest.mark.long
def test_memory_stays_level_over_many_steps(ray_cluster, repeats):
    def usage(_=None):
        gc.collect()
        resident = int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        return sys.getallocatedblocks(), resident, len(os.listdir("/proc/self/fd"))

    def run(count):
        for _ in range(count):
            found = params.lookup({"emb": ids})
            group.apply({"emb": (ids, found["emb"] - 1)}, local_step=found.step, worker=0, sequence=found.step)
            params.update(1, timeout=TIMEOUT)
        return np.array([usage(), *(look_into(actor, usage) for actor in handles_of(group))])

    ids, num_steps = np.arange(256), repeats(20_000)
    with (
        gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (256, 32))}, target="ray") as group,
        gq.Parameters(group, gq.optim.Adagrad(0.1)) as params,
    ):
        before = run(1200)  # The coordinator remembers a limited number of recent steps.
        blocks, resident, descriptors = (run(num_steps) - before).T
    # The entries are for the client, the coordinator and the shard. A step moves 32 kB each way.
    assert (blocks < 1500).all(), blocks
    assert (resident < 16 << 20).all(), resident
    assert (descriptors < 10).all(), descriptors
