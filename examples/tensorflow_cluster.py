"""TensorFlow 1 on two parameter servers and three workers: learn word embeddings from WordNet's noun definitions.

    tests/only-loopback python examples/tensorflow_cluster.py [--steps 300] [--checkpoints FOLDER]

Only the import of `SyncReplicasOptimizer` differs from a plain TensorFlow program. An update needs two gradients, so
training continues if you kill worker 1 or 2.

TensorFlow's servers listen on all network interfaces, and run any graph that they are sent. So the prefix
`tests/only-loopback` runs the example without a network, on Linux. On a trusted network, pass --allow-network instead.

wordnet_data.py reads the data, from Debian's package wordnet-base. The license is at the top of the data file:
WordNet 3.0 Copyright 2006 by Princeton University. All rights reserved.
"""

import argparse
import contextlib
import multiprocessing
import re
import socket
from multiprocessing.synchronize import Event
from pathlib import Path

import numpy as np
import tensorflow.compat.v1 as tf
from wordnet_data import WORDNET, read_nouns

NUM_SERVERS, NUM_WORKERS = 2, 3
DIM, BATCH_SIZE, HELD_OUT = 16, 4096, 20_000
IDLE_TUNNELS = {"erspan0", "gre0", "gretap0", "ip6_vti0", "ip6gre0", "ip6tnl0", "ip_vti0", "sit0", "tunl0"}
"""Some kernels add these interfaces to every network namespace. They lead nowhere without another interface."""

Cluster = dict[str, list[str]]


def read_pairs(path: Path) -> np.ndarray:
    """Return shuffled pairs of ids: a noun's category, such as animals, and a word of the noun's definition."""
    ids, pairs = {}, []
    for noun in read_nouns(path):
        category = ids.setdefault(noun.category, len(ids))
        pairs += [(category, ids.setdefault(word, len(ids))) for word in re.findall("[a-z]{4,}", noun.definition)]
    return np.random.default_rng(0).permutation(pairs)


def build_model(batch: tf.Tensor, num_ids: int) -> tuple[tf.Tensor, tf.Tensor]:
    """Return the loss, and the fraction of pairs whose category scores its own word above the next pair's word."""
    table = tf.get_variable(
        "table",
        [num_ids, DIM],
        initializer=tf.random_normal_initializer(stddev=0.1),
        partitioner=tf.fixed_size_partitioner(NUM_SERVERS),
    )
    categories, words = tf.unstack(tf.nn.embedding_lookup(table, batch), axis=1)
    margins = tf.reduce_sum(categories * (words - tf.roll(words, -1, axis=0)), axis=1)
    return tf.reduce_sum(tf.nn.softplus(-margins)), tf.reduce_mean(tf.cast(margins > 0, tf.float32))


def serve(cluster: Cluster, index: int) -> None:
    tf.train.Server(cluster, "ps", index).join()


def work(cluster: Cluster, index: int, pairs: np.ndarray, options: argparse.Namespace, is_ready: Event) -> None:
    from gradquorum.tensorflow import SyncReplicasOptimizer  # the parameter servers do not need gradquorum

    server = tf.train.Server(cluster, "worker", index)
    device = f"/job:worker/task:{index}"
    is_chief = index == 0
    with tf.device(tf.train.replica_device_setter(cluster=cluster, worker_device=device)):
        batch = tf.placeholder(tf.int64, [None, 2])
        loss, accuracy = build_model(batch, pairs.max() + 1)
        optimizer = SyncReplicasOptimizer(tf.train.AdagradOptimizer(0.2), NUM_WORKERS - 1, NUM_WORKERS)
        train = optimizer.minimize(loss, tf.train.get_or_create_global_step())

    if not is_chief:
        is_ready.wait()  # otherwise TensorFlow would poll for the chief only every 30 seconds
    rng = np.random.default_rng()
    with tf.train.MonitoredTrainingSession(
        server.target,
        is_chief,
        options.checkpoints,
        hooks=[optimizer.make_session_run_hook(is_chief)],
        config=tf.ConfigProto(device_filters=["/job:ps", device]),  # so that no worker depends on another
    ) as session:
        is_ready.set()
        step = 0
        while step < options.steps:
            step = session.run(train, {batch: rng.choice(pairs[HELD_OUT:], BATCH_SIZE)})
        if is_chief:
            print(f"step {step}: held-out accuracy {session.run(accuracy, {batch: pairs[:HELD_OUT]}):.2f}, from 0.50")


def free_cluster() -> Cluster:
    with contextlib.ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(NUM_SERVERS + NUM_WORKERS)
        ]
        addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]
    return {"ps": addresses[:NUM_SERVERS], "worker": addresses[NUM_SERVERS:]}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--checkpoints", metavar="FOLDER", help="save checkpoints to FOLDER, and resume from it")
    parser.add_argument("--allow-network", action="store_true", help="let the servers listen on all interfaces")
    options = parser.parse_args()
    interfaces = {name for _, name in socket.if_nameindex()} - IDLE_TUNNELS - {"lo"}
    if interfaces and not options.allow_network:
        parser.error(
            f"TensorFlow's servers would listen on {', '.join(sorted(interfaces))}, and run any graph that they are "
            "sent. Run this command under tests/only-loopback, or pass --allow-network if you trust the network"
        )
    pairs = read_pairs(WORDNET)
    tf.disable_eager_execution()
    tf.logging.set_verbosity("ERROR")
    cluster = free_cluster()

    context = multiprocessing.get_context("fork")  # forking is safe, because TensorFlow has not run anything yet
    is_ready = context.Event()
    for index in range(NUM_SERVERS):
        context.Process(target=serve, args=[cluster, index], daemon=True).start()
    workers = []
    for index in range(NUM_WORKERS):
        worker = context.Process(target=work, args=[cluster, index, pairs, options, is_ready], daemon=True)
        worker.start()
        workers.append(worker)
        print(f"worker {index} is process {worker.pid}", flush=True)
    for worker in workers:
        worker.join()
        if workers[0].exitcode:
            raise SystemExit("the chief has failed")


if __name__ == "__main__":
    main()
