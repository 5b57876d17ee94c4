"""Runs `tf_slim.learning.train` in one session, and then on a server and two workers.

Usage: python -m tests.tensorflow.estimator.slim_job FOLDER
"""

import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import tensorflow.compat.v1 as tf
import tf_slim

from gradquorum.tensorflow import SyncReplicasOptimizer
from tests.support import wait_until

CLUSTER = {"ps": ["127.0.0.1:2240"], "worker": ["127.0.0.1:2241", "127.0.0.1:2242"]}
"""The tests have their own network namespace, and no other test uses these ports."""


def train(folder, num_workers=1, index=0, master="", device=None):
    with tf.Graph().as_default(), tf.device(device):
        table = tf.get_variable("table", [3], initializer=tf.zeros_initializer())
        loss = tf.reduce_sum(tf.gather(table, [2, 0, 2]))
        optimizer = SyncReplicasOptimizer(tf.train.GradientDescentOptimizer(1.0), 2, num_workers)
        tf_slim.learning.train(
            tf_slim.learning.create_train_op(loss, optimizer),
            str(folder),
            master=master,
            is_chief=index == 0,
            number_of_steps=5,
            sync_optimizer=optimizer,
        )


def work(folder, index, server):
    if index:  # A worker that starts before the chief would retry only after 30 seconds.
        wait_until((folder / "checkpoint").exists)
    device = tf.train.replica_device_setter(cluster=CLUSTER, worker_device=f"/job:worker/task:{index}")
    train(folder, 2, index, server.target, device)


def main(folder):
    tf.disable_v2_behavior()
    train(folder / "session")
    _parameter_server = tf.train.Server(CLUSTER, "ps", 0)
    servers = [tf.train.Server(CLUSTER, "worker", index) for index in range(2)]
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(work, [folder / "cluster"] * 2, range(2), servers))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
