"""Time both `SyncReplicasOptimizer` classes in turns, on one parameter server and two workers, and print JSON."""

from __future__ import annotations

import argparse
import json
import multiprocessing
import os
import time
from multiprocessing.connection import Connection, wait
from multiprocessing.synchronize import Barrier

import numpy as np

os.environ.setdefault("TF_CPP_MIN_LOG_LEVEL", "3")
import tensorflow.compat.v1 as tf

from benchmarks.tf_cluster.servers import free_cluster
from gradquorum.tensorflow import SyncReplicasOptimizer

NUM_WORKERS, NUM_ROWS, WIDTH, NUM_IDS, STEPS_PER_TURN = 2, 500_000, 64, 8192, 20
SYSTEMS = {"TensorFlow": tf.train.SyncReplicasOptimizer, "ours": SyncReplicasOptimizer}
RULES = {"SGD": tf.train.GradientDescentOptimizer, "Adagrad": tf.train.AdagradOptimizer}
RECEIVERS = ("SparseAccumulatorApplyGradient", "MapStage")
"""The ops that receive a gradient on the server. Inputs 2 and 3 are its ids and values."""

Cluster = dict[str, list[str]]


class Replica:
    """One worker's graph and session, for one optimizer and one `SyncReplicasOptimizer` class."""

    def __init__(self, cluster: Cluster, index: int, rule: str, system: str) -> None:
        self._is_chief = index == 0
        setter = tf.train.replica_device_setter(cluster=cluster, worker_device=f"/job:worker/task:{index}")
        with tf.Graph().as_default() as self._graph, tf.container(f"{rule}-{system}"), tf.device(setter):
            table = tf.Variable(tf.zeros([NUM_ROWS, WIDTH]))
            self._ids = tf.placeholder(tf.int64, [None])
            loss = tf.nn.l2_loss(tf.nn.embedding_lookup(table, self._ids) + 1)
            self._optimizer = SYSTEMS[system](RULES[rule](1e-4), NUM_WORKERS)
            self._train = self._optimizer.minimize(loss, tf.train.get_or_create_global_step())

    def connect(self, master: str) -> None:
        kind = tf.train.ChiefSessionCreator if self._is_chief else tf.train.WorkerSessionCreator
        with self._graph.as_default():
            hook = self._optimizer.make_session_run_hook(self._is_chief, num_tokens=0)
            self._session = tf.train.MonitoredSession(kind(master=master), [hook])

    def seconds_per_step(self, batches: np.ndarray) -> float:
        start = time.perf_counter()
        for ids in batches:
            self._session.run(self._train, {self._ids: ids})
        return (time.perf_counter() - start) / len(batches)

    def gradient_bytes(self, ids: np.ndarray) -> int:
        """Return the size in bytes of the ids and values sent to the server."""
        sent = [op.inputs[2:4] for op in self._graph.get_operations() if op.type in RECEIVERS]
        # Our class passes each tensor through a `Snapshot` on the server.
        sent = [[one.op.inputs[0] if one.op.type == "Snapshot" else one for one in tensors] for tensors in sent]
        gradient = next(tensors for tensors in sent if "/job:worker" in tensors[1].device)
        return sum(array.nbytes for array in self._session.run(gradient, {self._ids: ids}))


def serve(cluster: Cluster) -> None:
    tf.train.Server(cluster, "ps", 0).join()


def work(cluster: Cluster, index: int, num_turns: int, barrier: Barrier, results: Connection) -> None:
    server = tf.train.Server(cluster, "worker", index)
    replicas = {(rule, system): Replica(cluster, index, rule, system) for rule in RULES for system in SYSTEMS}
    for connecting in range(NUM_WORKERS):  # A worker that connects before the chief would sleep for 30 seconds.
        if connecting == index:
            for replica in replicas.values():
                replica.connect(server.target)
        barrier.wait()
    uniform = np.random.default_rng(index).random((1 + num_turns, STEPS_PER_TURN, NUM_IDS))
    warm_up, *turns = (NUM_ROWS**uniform).astype(np.int64) - 1
    found = {rule: {} for rule in RULES}
    for (rule, system), replica in replicas.items():
        replica.seconds_per_step(warm_up)
        found[rule][system] = {"bytes": replica.gradient_bytes(warm_up[0]), "seconds": []}
    for batches in turns:
        for (rule, system), replica in replicas.items():
            barrier.wait()
            found[rule][system]["seconds"].append(replica.seconds_per_step(batches))
    if index == 0:
        results.send(found)
    server.join()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--turns", type=int, default=11)
    num_turns = parser.parse_args().turns
    tf.disable_eager_execution()
    tf.logging.set_verbosity("ERROR")
    context = multiprocessing.get_context("fork")  # Forking is safe, because TensorFlow has not run anything yet.
    cluster = free_cluster(NUM_WORKERS)
    barrier = context.Barrier(NUM_WORKERS)
    reader, writer = context.Pipe(duplex=False)
    tasks = [context.Process(target=serve, args=[cluster], daemon=True)]
    for index in range(NUM_WORKERS):
        tasks.append(context.Process(target=work, args=[cluster, index, num_turns, barrier, writer], daemon=True))
    for task in tasks:
        task.start()
    if reader not in wait([reader, *(task.sentinel for task in tasks)]):
        raise SystemExit("a process of the cluster has failed")
    print(json.dumps(reader.recv()))


if __name__ == "__main__":
    main()
