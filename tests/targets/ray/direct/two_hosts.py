"""A program that trains on two hosts while the packets between them to and from our ports are dropped.

The hosts are network namespaces with no way out. `test_hosts.py` starts this program as the first of them.
"""

import logging
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import ray

import gradquorum as gq
from gradquorum.targets.ray.direct.listener import Listener

HOSTS = {"192.0.2.1": [], "192.0.2.2": ["ip", "netns", "exec", "other"]}
"""The address of each host, and the prefix of a command that runs there."""
HEAD, OTHER = HOSTS
MEMBERS = {"emb": gq.SparseSpec("float32", (1000, 8), "MEAN_BY_COUNT")}
NUM_STEPS, TIMEOUT = 60, 120


def run(host, command):
    subprocess.run([*HOSTS[host], *command.split()], check=True, stdout=subprocess.DEVNULL)


def start_cluster():
    assert not subprocess.check_output(["ip", "-oneline", "address"]), "this is no new namespace"
    run(HEAD, "mount -t tmpfs none /run")
    run(HEAD, "ip netns add other")
    run(HEAD, "ip link add lan type veth peer name lan netns other")
    for host in HOSTS:
        run(host, f"ip address add {host}/24 dev lan")
        run(host, "ip link set lo up")
        run(host, "ip link set lan up")
        # Table 9 sends packets to a neighbor that does not exist, so they vanish without an error.
        run(host, "ip neighbor add 192.0.2.9 lladdr 02:00:00:00:00:09 dev lan")
        run(host, "ip route add default via 192.0.2.9 table 9")
    start = f"{Path(sys.executable).with_name('ray')} start --num-cpus 1 --object-store-memory 100000000"
    run(HEAD, f"{start} --node-ip-address {HEAD} --head --port 6379 --include-dashboard false --disable-usage-stats")
    run(OTHER, f"{start} --node-ip-address {OTHER} --address {HEAD}:6379")
    ray.init(f"{HEAD}:6379", _node_ip_address=HEAD, log_to_driver=False)


def drop_packets(group):
    session = group._client._session
    announced = ray.get([one.on_listener.remote(Listener.announce) for one in (session.coordinator, *session.shards)])
    assert {one.host for one in announced} == set(HOSTS)
    for host in HOSTS:
        for one in announced:
            run(host, f"ip rule add ipproto tcp {'sport' if one.host == host else 'dport'} {one.port} table 9")


def gradient(params, step, index):
    ids = np.random.default_rng([step, index]).integers(1000, size=64)
    return {"emb": (ids, params.lookup({"emb": ids})["emb"] - 1)}


@ray.remote(num_cpus=0, max_retries=0)
def work(sync, params, index):
    """Work as one replica, and return what the library has logged."""
    messages, handler, logger = [], logging.Handler(), logging.getLogger("gradquorum")
    handler.emit = lambda record: messages.append(record.getMessage())
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    with sync.worker(index) as worker:
        for step in worker:
            worker.apply(gradient(params, step, index))
    return "\n".join(messages)


def make_group(target):
    return gq.AccumulatorGroup(MEMBERS, target=target, order="worker", expected_workers=2, max_per_worker=1)


def make_parameters(group):
    return gq.Parameters(group, gq.optim.Adagrad(0.1), init=gq.init.Normal(0, 0.1))


def train_locally():
    with make_group("local") as group, make_parameters(group) as params:
        for step in range(NUM_STEPS):
            for index in range(2):
                group.apply(gradient(params, step, index), local_step=step, worker=index)
            params.update(2)
        return params.export("emb")


def train(drop_at):
    """Return the table, and whether a worker has seen a connection stall."""
    with make_group(gq.ray.Target(2, resources={"num_cpus": 1})) as group:  # Each host has room for one shard.
        if not drop_at:
            drop_packets(group)
        with make_parameters(group) as params:
            with gq.SyncReplicas(group, 2, num_workers=2, update=params) as sync:
                placed = [work.options(resources={f"node:{host}": 0.01}) for host in HOSTS]
                tasks = [task.remote(sync, params, index) for index, task in enumerate(placed)]
                if drop_at:
                    sync.run(drop_at, timeout=TIMEOUT)
                    drop_packets(group)
                sync.run(NUM_STEPS - drop_at, timeout=TIMEOUT)
            return params.export("emb"), any("has stalled" in log for log in ray.get(tasks, timeout=TIMEOUT))


if __name__ == "__main__":
    start_cluster()
    for drop_at in 0, NUM_STEPS // 2:
        table, has_stalled = train(drop_at)
        is_same = table.tobytes() == train_locally().tobytes()
        print(f"dropped from step {drop_at}: same bits {is_same}, stalled {has_stalled}", flush=True)
    os._exit(0)  # The end of the PID namespace ends the cluster.
