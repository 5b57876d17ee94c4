"""Runs `train_and_evaluate` on two servers, a chief, a worker and an evaluator, with the manual's `model_fn`.

Usage: python -m tests.tensorflow.estimator.estimator_job FOLDER
"""

import json
import multiprocessing
import os
import sys
from pathlib import Path

import numpy as np

from tests import manual
from tests.support import wait_until

NUM_STEPS, NUM_IDS, BATCH_SIZE = 12, 10, 4
FIRST_ROW = 0.5
CLUSTER = {"ps": ["127.0.0.1:2230", "127.0.0.1:2231"], "chief": ["127.0.0.1:2232"], "worker": ["127.0.0.1:2233"]}
"""The tests have their own network namespace, and no other test uses these ports."""


def batches(job):
    """Return the features and labels of all steps of a task. Ids are unsorted, and repeat within a batch."""
    rng = np.random.default_rng(list(job.encode()))
    features = {name: rng.integers(NUM_IDS, size=(NUM_STEPS, BATCH_SIZE, 2)) for name in ("item", "word")}
    return features, rng.normal(size=(NUM_STEPS, BATCH_SIZE, 1)).astype(np.float32)


def run_task(tf, model_fn, folder, job, index):
    os.environ["TF_CONFIG"] = json.dumps({"cluster": CLUSTER, "task": {"type": job, "index": index}})
    item, word = (tf.feature_column.categorical_column_with_identity(name, NUM_IDS) for name in ("item", "word"))
    columns = [item, tf.feature_column.embedding_column(word, 2, initializer=tf.constant_initializer(FIRST_ROW))]

    def partitioned_model_fn(features, labels, mode, params, config):
        with tf.variable_scope("", partitioner=tf.fixed_size_partitioner(2)):
            return model_fn(features, labels, mode, params, config)

    def input_fn():
        return tf.data.Dataset.from_tensor_slices(batches(job))

    estimator = tf.estimator.Estimator(partitioned_model_fn, str(folder), params={"columns": columns})
    tf.estimator.train_and_evaluate(
        estimator,
        tf.estimator.TrainSpec(input_fn, max_steps=NUM_STEPS),
        tf.estimator.EvalSpec(input_fn, start_delay_secs=0, throttle_secs=0),
    )


def main(folder):
    exec(manual.block("tf-estimator"), names := {})  # It imports TensorFlow, which must not run before the forks.
    context = multiprocessing.get_context("fork")

    def start(job, index=0):
        task = context.Process(target=run_task, args=[names["tf"], names["model_fn"], folder, job, index], daemon=True)
        task.start()
        return task

    for index in range(2):
        start("ps", index)
    chief = start("chief")
    # A worker that starts before the chief would retry only after 30 seconds.
    wait_until(lambda: (folder / "checkpoint").exists() or not chief.is_alive())
    worker = start("worker")
    for task in chief, worker:
        task.join()
        assert task.exitcode == 0
    evaluator = start("evaluator")
    evaluator.join()
    assert evaluator.exitcode == 0


if __name__ == "__main__":
    main(Path(sys.argv[1]))
