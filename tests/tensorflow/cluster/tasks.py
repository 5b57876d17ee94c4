"""A script that forks or kills a task of a cluster for each line of its input. Only workers import gradquorum."""

import json
import multiprocessing
import sys
import traceback
from pathlib import Path
from typing import NamedTuple

import numpy as np
import tensorflow.compat.v1 as tf


class Task(NamedTuple):
    job: str
    index: int
    cluster: dict
    folder: str
    num_required: int
    last_step: int = 2**62
    has_worker_variables: bool = False

    def record(self, kind, event):
        with Path(self.folder, f"{kind}-{self.index}").open("a") as file:
            file.write(json.dumps(event) + "\n")

    def has_order(self, what):
        path = Path(self.folder, what)
        if self.index or not path.exists():
            return False
        path.unlink()
        return True


class RecordStart(tf.train.SessionRunHook):
    def __init__(self, task):
        self._task = task

    def after_create_session(self, session, coord):
        self._task.record("start", int(session.run("global_step:0")))


class ImpatientWorker(tf.train.SessionCreator):
    """A session creator that polls for the chief often. TensorFlow's polls only every 30 seconds."""

    def __init__(self, master, config):
        self._arguments = master, config
        self._manager = tf.train.SessionManager(
            ready_op=tf.report_uninitialized_variables(tf.global_variables()), recovery_wait_secs=0.2
        )

    def create_session(self):
        return self._manager.wait_for_session(*self._arguments)


def build_loss(ids, labels):
    """Return the loss and the variables. The twins are on different servers, and always get equal gradients."""
    partitioner = tf.fixed_size_partitioner(2)
    table = tf.get_variable("table", [10, 2], tf.float64, tf.zeros_initializer(), partitioner=partitioner)
    twins = [tf.Variable(np.float64(0), use_resource=kind) for kind in (False, True)]
    assert twins[0].device != twins[1].device
    rows = tf.nn.embedding_lookup(table, ids, partition_strategy="div")
    loss = tf.nn.l2_loss(rows - labels) + tf.add_n(twins) * labels[0, 0]
    return loss, {"table": tf.identity(table), "twins": tf.stack(twins)}


def work(task, master):
    from gradquorum.tensorflow import SyncReplicasOptimizer

    device = f"/job:worker/task:{task.index}"
    with tf.device(tf.train.replica_device_setter(cluster=task.cluster, worker_device=device)):
        global_step = tf.Variable(np.int64(0), trainable=False, name="global_step", use_resource=False)
        ids = tf.placeholder(tf.int64, [None])
        labels = tf.placeholder(tf.float64, [None, 2])
        loss, variables = build_loss(ids, labels)
        for index in range(3 if task.has_worker_variables else 0):
            with tf.device(f"/job:worker/task:{index}"):
                tf.Variable(0, trainable=False)
        optimizer = SyncReplicasOptimizer(tf.train.AdagradOptimizer(0.5, 1.0), task.num_required, 3)
        train = optimizer.minimize(loss, global_step)
    saver = tf.train.Saver()
    config = tf.ConfigProto(device_filters=[] if task.has_worker_variables else ["/job:ps", device])
    if task.index:
        creator = ImpatientWorker(master, config)
    else:
        creator = tf.train.ChiefSessionCreator(tf.train.Scaffold(saver=saver), master, config, task.folder)
    final = tf.train.FinalOpsHook(variables)
    hooks = [RecordStart(task), optimizer.make_session_run_hook(task.index == 0, 0), final]

    def save(step_context):
        saver.save(step_context.session, f"{task.folder}/model", write_meta_graph=False)
        task.record("saved", int(tf.train.load_variable(task.folder, "global_step")))

    rng = np.random.default_rng()
    step = 0
    with tf.train.MonitoredSession(creator, hooks) as session:
        while step < task.last_step and not task.has_order("stop"):
            batch = rng.integers(10, size=6).tolist(), rng.normal(size=(6, 2)).tolist()
            task.record("run", [step, *batch])
            step = int(session.run(train, {ids: batch[0], labels: batch[1]}))
            if task.has_order("save"):
                session.run_step_fn(save)
    task.record("end", {name: value.tolist() for name, value in final.final_ops_values.items()})


def run(task):
    server = tf.train.Server(task.cluster, task.job, task.index)
    if task.job == "ps":
        assert "gradquorum" not in sys.modules
        server.join()
    try:
        work(task, server.target)
    except Exception:
        task.record("error", traceback.format_exc())


def main():
    tf.disable_eager_execution()
    tf.logging.set_verbosity("ERROR")
    children = {}
    for request in map(json.loads, sys.stdin):
        if "kill" in request:
            child = children.pop(request["kill"])
            child.kill()
            child.join()
        else:
            child = multiprocessing.get_context("fork").Process(target=run, args=[Task(**request)], daemon=True)
            child.start()
            children[child.pid] = child
        print(child.pid, flush=True)
    for child in children.values():
        child.kill()


if __name__ == "__main__":
    main()
