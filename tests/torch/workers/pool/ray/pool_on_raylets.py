"""Train a model on one shard, then on three shards while a worker's node dies, and print both results.

Run it as ``python -m tests.torch.workers.pool.ray.pool_on_raylets``. It is a program because it starts raylets.
"""

import hashlib
import os
import random
import time

import ray
import torch
from ray.cluster_utils import Cluster
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
from torch import nn

import gradquorum as gq
from gradquorum.ray import Target
from gradquorum.targets.ray.local_cluster import confined
from tests.targets.ray.chaos import FAST_HEALTH_CHECKS, node_of, patiently

FIRST = {}
"""The pid of the worker's raylet at the worker's first batch."""


def loss_of(model, ids):
    if FIRST.setdefault("raylet", os.getppid()) != os.getppid():
        raise ConnectionError("what any call may raise in a worker that outlives its node for a moment")
    if random.SystemRandom().random() < 0.05:
        time.sleep(0.1)
    seen, drawn = model(torch.cat([ids, torch.randint(500, ids.shape)])).chunk(2)
    return nn.functional.softplus(drawn - seen).mean(), ray.get_runtime_context().get_node_id()


def train(num_shards, num_workers, after_step):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Embedding(500, 8, sparse=True), nn.Dropout(0.2), nn.BatchNorm1d(8), nn.Linear(8, 1))
    optimizer = torch.optim.Adagrad(model.parameters(), 0.1)
    target, options = Target(num_shards, resources={"shard": 1}), {"num_cpus": 0, "resources": {"worker": 1}}
    with gq.torch.WorkerPool(
        model, num_workers, batches_per_step=3, target=target, optimizer=optimizer, worker_options=options
    ) as pool:
        for step in pool.backward(loss_of, torch.randint(100, (121, 32))):
            optimizer.step()
            after_step(step)
    state = [*model.state_dict().values(), *(one["sum"] for one in optimizer.state.values())]
    print(f"loss {step.loss:.3f}", hashlib.sha1(b"".join(one.numpy().tobytes() for one in state)).hexdigest())


def check_placement(other):
    """Check that a coordinator starts on its creator's node, and that its shards are spread over the nodes."""
    here = ray.get_runtime_context().get_node_id()
    there = NodeAffinitySchedulingStrategy(other, soft=False)
    # Running a task there makes our raylet aware of the other node.
    ray.get(ray.remote(num_cpus=0, scheduling_strategy=there)(lambda: None).remote())
    for name in ("a", None, "b"):
        with gq.SparseConditionalAccumulator("float32", shared_name=name, target=Target(2)) as acc:
            client = acc._client._session
            coordinator, *shards = map(node_of, (client.coordinator, *client.shards))
            assert coordinator == here and set(shards) == {here, other}, (here, coordinator, shards)


def main():
    small = {"num_cpus": 0, "object_store_memory": 128 << 20}
    head = {**small, "resources": {"shard": 4, "worker": 1}, "_system_config": FAST_HEALTH_CHECKS}
    cluster = patiently(lambda: Cluster(initialize_head=True, head_node_args=head))
    try:
        ray.init(address=cluster.address, log_to_driver=False)
        train(1, 1, lambda step: None)
        nodes = [patiently(lambda: cluster.add_node(**small, resources={"worker": 1}))]
        check_placement(nodes[0].node_id)

        def kill_the_node(step):
            if nodes and step.number >= 5 and nodes[0].node_id in step.outputs:
                cluster.remove_node(nodes.pop(), allow_graceful=False)
                print("a node has died")

        train(3, 2, kill_the_node)
    finally:
        ray.shutdown()
        cluster.shutdown()


if __name__ == "__main__":
    with confined():
        main()
