"""The programs of `test_strategies.py`. Each needs a process in which TensorFlow has not set up its devices yet."""

import multiprocessing
import os
import sys

import numpy as np
import tensorflow as tf

from tests.support import wait_until
from tests.tensorflow.kinds import Kind

BATCHES_BY_STEP = [[[2, 0, 2], [1, 0, 0], [2, 2, 2], [1, 2, 0]], [[3, 1, 1], [0, 3, 0], [2, 1, 1], [3, 3, 0]]]
CLUSTER = {"ps": ["127.0.0.1:2220"], "worker": ["127.0.0.1:2221", "127.0.0.1:2222"]}
"""The ports are free, because the job has its own network namespace."""


def run_example(code, **names):
    """Run the manual's code, compare each copy of its table with plain SGD, and return its variables."""
    import gradquorum.tensorflow as gqtf  # The servers are forked before this import, and run without it.

    with open("example.py", "w") as file:  # AutoGraph needs the source.
        file.write(code)
    names.update(tf=tf, gqtf=gqtf, __name__="__main__")
    exec(compile(code, os.path.abspath("example.py"), "exec"), names)
    expected = np.prod([1 - 0.5 * np.bincount(np.ravel(ids), minlength=4) / len(ids) for ids in BATCHES_BY_STEP], 0)
    for table in names["strategy"].experimental_local_results(names["table"]):
        np.testing.assert_array_equal(table.numpy().ravel(), expected)
    return names


def check_on_device(kind, device):
    acc = kind.make()

    def one_round():
        kind.apply(acc, 1)
        kind.apply(acc, 3)
        return kind.take(acc, 2)

    def placed():
        with tf.device(device):
            return one_round()

    assert tf.function(placed, autograph=False)() == 2
    with tf.device(device):
        assert tf.function(one_round, autograph=False)() == 2
        assert one_round() == 2
    wait_until(lambda: list(acc.accumulator_ref.state_dict()) == ["header"])  # Every round counts as delivered.


def check_checkpoint(kind, table):
    acc = kind.make()
    kind.apply(acc, 5)
    checkpoint = tf.train.Checkpoint(acc=acc, table=table)
    path = checkpoint.save(os.path.abspath(kind.name))
    kind.drain(acc)
    checkpoint.restore(path).assert_consumed()
    assert kind.drain(acc) == (0, 1, 5)


def check_in_replicas(kind, strategy):
    with strategy.scope():
        acc, step = kind.make(), tf.Variable(100, dtype=tf.int64)

    def replica_step():
        kind.apply(acc, 3, step)
        return kind.take(acc, 1)

    def run():
        return strategy.reduce("SUM", strategy.run(replica_step), None)

    assert run() == tf.function(run, autograph=False)() == 6


def check_on_workers(kind, coordinator):
    acc = kind.make()
    acc.set_global_step(5)
    take = coordinator.schedule(tf.function(lambda: kind.take(acc, 2), autograph=False))
    apply = tf.function(lambda value, step: kind.apply(acc, value, step), autograph=False)
    for value, step in (100, 4), (1, 5), (3, None):
        coordinator.schedule(apply, (value, step))
    coordinator.join()
    assert take.fetch() == 2


def mirrored(code):
    [cpu] = tf.config.list_physical_devices("CPU")
    tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)
    dataset = tf.data.Dataset.from_tensor_slices(np.ravel(BATCHES_BY_STEP)).batch(6)
    names = run_example(code, devices=["CPU:0", "CPU:1"], dataset=dataset)
    for name in "sparse", "dense":
        kind = Kind(names["gqtf"], name)
        check_on_device(kind, "CPU:1")
        check_in_replicas(kind, names["strategy"])
        check_checkpoint(kind, names["table"])


def serve(job, index):
    tf.distribute.Server(CLUSTER, job, index).join()


def coordinator(code):
    for job, addresses in CLUSTER.items():
        for index in range(len(addresses)):
            multiprocessing.get_context("fork").Process(target=serve, args=(job, index), daemon=True).start()
    resolver = tf.distribute.cluster_resolver.SimpleClusterResolver(tf.train.ClusterSpec(CLUSTER), rpc_layer="grpc")
    names = run_example(code, cluster_resolver=resolver, batches_by_step=BATCHES_BY_STEP)
    for name in "sparse", "dense":
        kind = Kind(names["gqtf"], name)
        check_on_device(kind, "/job:ps/task:0/device:CPU:0")
        check_on_workers(kind, names["coordinator"])
        check_checkpoint(kind, names["table"])
    os._exit(0)  # TensorFlow cannot shut a cluster down. The test kills the servers.


if __name__ == "__main__":
    {"mirrored": mirrored, "coordinator": coordinator}[sys.argv[1]](sys.argv[2])
