"""The Ray examples run to completion on the shared test cluster."""

import asyncio
import importlib.util
import pickle
import re
import signal
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.ray import Target
from gradquorum.targets.ray.local_cluster import confined
from tests.resuming import steps_after_kill
from tests.support import TIMEOUT, look_into, wait_until

pytestmark = [
    pytest.mark.ray,
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::ResourceWarning"),
]

EXAMPLES = Path(__file__).parents[3] / "examples"


def load_example(name):
    spec = importlib.util.spec_from_file_location(name, EXAMPLES / f"{name}.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def run_example(name):
    module = load_example(name)
    handler = signal.getsignal(signal.SIGINT)
    try:
        module.main()
    finally:
        signal.signal(signal.SIGINT, handler)  # Ray Train leaves its handler, which hides Ctrl-C from later tests.


def assert_trained(lines):
    assert re.fullmatch(r"step 20: distance from 1 is 0\.0[0-4]\d", lines[-1]), lines  # It starts at 1.


def test_ray_tasks_example_resumes_from_the_checkpoint_when_a_shard_dies(ray_cluster, capsys, monkeypatch):
    run = gq.SyncReplicas.run

    def run_and_lose_a_shard(sync, rounds):
        monkeypatch.undo()
        run(sync, 12, timeout=120)
        shard = sync.group._client._session.shards[0]
        until_death = shard.keepalive.remote()
        ray_cluster.kill(shard.actor, no_restart=False)
        with pytest.raises(ray_cluster.exceptions.RayActorError):
            ray_cluster.get(until_death, timeout=120)
        return run(sync, rounds - 12, timeout=120)

    monkeypatch.setattr(gq.SyncReplicas, "run", run_and_lose_a_shard)
    run_example("ray_tasks")
    lines = capsys.readouterr().out.splitlines()
    assert "a shard has died: back to step 10" in lines
    assert_trained(lines)


@pytest.mark.soak_only
def test_program_with_a_checkpoint_resumes_after_a_kill(ray_cluster, tmp_path):
    program, cluster = EXAMPLES / "ray_tasks.py", ray_cluster.get_runtime_context().gcs_address
    with confined():
        assert steps_after_kill(program, tmp_path, 13, "checkpoint", cluster=cluster) == list(range(10, 20))


@pytest.mark.long
def test_ray_train_example_converges(ray_cluster, capsys):
    pytest.importorskip("pyarrow")
    run_example("ray_train")
    assert_trained(capsys.readouterr().out.splitlines())


def delay_updates(shard):
    """Make a shard apply each update late, so that a lookup that does not wait for the update overtakes it."""

    def patch(self):
        record = self.record  # An update calls this before it changes any row.

        async def record_late(point):
            await asyncio.sleep(0.1)
            await record(point)

        self.record = record_late

    look_into(shard, patch)


@pytest.mark.one_case
@pytest.mark.linux
@pytest.mark.parametrize("num_shards", [1, 2])
def test_node_sums_example_trains_the_same_table_as_one_accumulator(ray_cluster, capsys, monkeypatch, num_shards):
    example = load_example("ray_node_sums")
    on_ray = gq.AccumulatorGroup(example.MEMBERS, target=Target(num_shards))
    delay_updates(on_ray._client._session.shards[-1])
    update = gq.Parameters.update

    def update_after_one_discard(params, num_required, timeout):
        if params.step == 5:  # From here on, the nodes have had one round more than Ray.
            wait_until(lambda: on_ray.num_accumulated() == num_required, "the nodes' gradients")
            on_ray.discard()
        return update(params, num_required, timeout=timeout)

    with monkeypatch.context() as patched:
        patched.setattr(gq.Parameters, "update", update_after_one_discard)
        patched.setattr(gq, "AccumulatorGroup", lambda members, target: on_ray)
        table = example.main()
    assert_trained(capsys.readouterr().out.splitlines())

    # The gradients are integers and the rate is a power of two, so the order of the sums cannot matter.
    num_workers = 2 * example.WORKERS_PER_NODE
    group = gq.AccumulatorGroup(example.MEMBERS)
    with gq.Parameters(group, gq.optim.SGD(example.LEARNING_RATE)) as flat:
        for step in range(example.NUM_STEPS):
            for index in range(num_workers):
                group.apply(example.gradient_of(flat, index, step), local_step=step)
            flat.update(num_workers, timeout=0)
        np.testing.assert_array_equal(table, flat.export("emb"))


@pytest.mark.linux
def test_node_sums_worker_ends_its_leaders_rounds_if_the_chief_has_closed(ray_cluster, server):
    example = load_example("ray_node_sums")
    group = gq.AccumulatorGroup(example.MEMBERS, target="ray")
    node_group = gq.AccumulatorGroup(example.MEMBERS, target=server)
    pickled_group = pickle.dumps(group)
    group.close(for_all=True)
    ray_cluster.get(example.work.remote(pickled_group, node_group, params=None, index=0), timeout=TIMEOUT)
    assert list(node_group.rounds(example.WORKERS_PER_NODE, timeout=0)) == []
