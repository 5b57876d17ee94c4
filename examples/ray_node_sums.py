"""Sum the gradients on each node first, so that Ray gets one gradient per node. Needs Linux and: pip install ray.

Each node has a leader, which runs a `gq.Server` for that node's workers. On Ray, only the leaders count as workers.
"""

import os
import pickle

import numpy as np
import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

import gradquorum as gq

NUM_ROWS, DIM, BATCH_SIZE = 200, 16, 256
WORKERS_PER_NODE, NUM_STEPS, LEARNING_RATE = 2, 20, 1 / 64
MEMBERS = {"emb": gq.SparseSpec("float32", (NUM_ROWS, DIM), "SUM")}  # A mean of the nodes' means would be wrong.


def gradient_of(params, index, step):
    """Return one worker's gradient of a loss that pulls the rows of its batch toward 1."""
    ids = np.random.default_rng([index, step]).integers(0, NUM_ROWS, BATCH_SIZE)
    return {"emb": (ids, np.sign(params.lookup({"emb": ids})["emb"] - 1))}


@ray.remote(num_cpus=0, max_retries=0)
def work(pickled_group, node_group, params, index):
    try:
        group = pickle.loads(pickled_group)  # This too raises if the chief has closed the group.
        with node_group.worker(index) as worker:
            for _ in worker:
                # Take the step from Ray, not from the node. Only then does a lookup wait for that step's update.
                step = group.published_step
                worker.apply(gradient_of(params, index, step), wait=True)
    except gq.ClosedError:  # The chief has closed `group`, and the leader may still be waiting for this worker.
        node_group.close(for_all=True)


@ray.remote(num_cpus=0, max_retries=0)
def lead(group, params, index, placement):
    """Start this node's workers, and apply the sum of their gradients to `group` as one gradient."""
    with gq.Server() as server, group.worker(index) as leader:
        node_group = gq.AccumulatorGroup(MEMBERS, "node", target=server)
        indices = range(index * WORKERS_PER_NODE, (index + 1) * WORKERS_PER_NODE)
        on_this_node = work.options(scheduling_strategy=placement)
        calls = [on_this_node.remote(pickle.dumps(group), node_group, params, one) for one in indices]
        # The leader waits for each step on Ray before `rounds` lets this node's workers go on.
        for _, total in zip(leader, node_group.rounds(WORKERS_PER_NODE, timeout=300), strict=False):
            leader.apply({"emb": (total["emb"].indices, total["emb"].values)}, wait=True)
        node_group.close(for_all=True)
        ray.get(calls)


def main():
    nodes = [node["NodeID"] for node in ray.nodes() if node["Alive"]]
    if len(nodes) == 1:
        nodes *= 2  # One machine stands in for two.
    group = gq.AccumulatorGroup(MEMBERS, target="ray")
    with gq.Parameters(group, gq.optim.SGD(LEARNING_RATE)) as params:
        calls = []
        for index, node in enumerate(nodes):
            placement = NodeAffinitySchedulingStrategy(node, soft=False)
            calls.append(lead.options(scheduling_strategy=placement).remote(group, params, index, placement))
        try:
            for _ in range(NUM_STEPS):
                params.update(len(nodes), timeout=300)  # The quorum counts nodes.
        finally:
            group.close(for_all=True)
            ray.get(calls)  # This raises the error of any failed leader.
        table = params.export("emb")
    print(f"step {NUM_STEPS}: distance from 1 is {np.abs(table - 1).mean():.3f}")
    return table


if __name__ == "__main__":
    address = os.environ.get("RAY_ADDRESS")  # Set it to train on a running cluster.
    with ray.init(address) if address else gq.ray.local_cluster():
        main()
