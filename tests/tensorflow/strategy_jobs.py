"""The programs of `test_strategies.py`. Each needs a process in which TensorFlow has not set up its devices yet."""

import logging.handlers
import multiprocessing
import os
import queue
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import tensorflow as tf

from tests.support import TIMEOUT, wait_until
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


def capture_log():
    records = queue.Queue()
    logging.getLogger("gradquorum").addHandler(logging.handlers.QueueHandler(records))
    return records


class Replicas:
    """Three replicas with two accumulators. Replica i applies 10 ** i."""

    def __init__(self, kind, strategy):
        self.kind, self.strategy = kind, strategy
        self.accumulators = [kind.make(reduction_type="SUM") for _ in range(2)]
        with strategy.scope():
            self.zero = tf.Variable(0.0)

    def index(self):
        return tf.distribute.get_replica_context().replica_id_in_sync_group

    def apply(self):
        for acc in self.accumulators:
            self.kind.apply(acc, 10 ** tf.get_static_value(self.index()))

    def take_if(self, condition, number):
        def take():
            return self.zero + sum(self.kind.take(acc, number) for acc in self.accumulators) / 2

        return tf.cond(tf.logical_and(condition, self.zero == 0), take, lambda: 0.0)

    def twice(self, step):
        def run(*args):
            return tf.stack([self.strategy.experimental_local_results(self.strategy.run(step, args)) for _ in range(2)])

        function = tf.function(run, autograph=False)
        return lambda *args: function(*map(tf.constant, args)).numpy().tolist()


def one_replica_takes_the_gradients_of_all(replicas):
    def step(taker, number):
        replicas.apply()
        return replicas.take_if(replicas.index() == taker, number)

    run = replicas.twice(step)
    for taker in [0, 1, 2] * 5:
        assert run(taker, 3) == [[111 * (index == taker) for index in range(3)]] * 2
    with pytest.raises(tf.errors.InvalidArgumentError):
        run(0, 0)
    for acc in replicas.accumulators:
        acc.accumulator_ref.discard()
    assert run(0, 3) == [[111, 0, 0]] * 2  # The failed call has left nothing behind.


def take_that_need_not_wait_keeps_program_order(replicas):
    def step():
        replicas.apply()
        return replicas.take_if(replicas.accumulators[0].num_accumulated() >= 2, 2)

    run = replicas.twice(step)
    for _ in range(15):
        assert run() == [[0, 11, 0], [101, 0, 110]]


def take_that_blocks_later_replicas_logs_the_remedy(replicas):
    def step():
        tf.cond(replicas.zero == 0, replicas.apply, lambda: None)
        return replicas.take_if(replicas.index() == 0, 3)

    sys.modules["gradquorum.tensorflow.callbacks.replicas"].REPORT_SECONDS = 0.01
    records = capture_log()
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(replicas.twice(step))
        assert "call take_grad after strategy.run" in records.get(timeout=TIMEOUT).message
        for acc in replicas.accumulators * 2:
            replicas.kind.apply(acc, 0)
        assert running.result(TIMEOUT) == [[1, 0, 0], [111, 0, 0]]


def three_replicas(check):
    import gradquorum.tensorflow as gqtf

    [cpu] = tf.config.list_physical_devices("CPU")
    tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 3)
    strategy = tf.distribute.MirroredStrategy(["CPU:0", "CPU:1", "CPU:2"])
    for name in "sparse", "dense":
        globals()[check](Replicas(Kind(gqtf, name), strategy))


def restore_the_chiefs_file(index, barrier):
    import gradquorum.tensorflow as gqtf

    spec = tf.train.ClusterSpec({"worker": CLUSTER["worker"]})
    resolver = tf.distribute.cluster_resolver.SimpleClusterResolver(spec, "", "worker", index, rpc_layer="grpc")
    _strategy = tf.distribute.MultiWorkerMirroredStrategy(resolver)
    kind, records = Kind(gqtf, "sparse"), capture_log()
    checkpoint = tf.train.Checkpoint(acc=kind.make())
    kind.apply(checkpoint.acc, index)
    checkpoint.write(f"worker-{index}")
    barrier.wait(TIMEOUT)
    checkpoint.read("worker-0")
    assert "MultiWorkerMirroredStrategy" in records.get_nowait().message
    checkpoint.read(f"worker-{index}")  # The warning advises this.
    assert kind.drain(checkpoint.acc) == (0, 1, index)
    barrier.wait(TIMEOUT)
    os._exit(0)


def two_workers():
    context = multiprocessing.get_context("fork")
    barrier = context.Barrier(2)
    workers = [context.Process(target=restore_the_chiefs_file, args=(index, barrier), daemon=True) for index in (0, 1)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join(100)
        assert worker.exitcode == 0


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
    globals()[sys.argv[1]](*sys.argv[2:])
