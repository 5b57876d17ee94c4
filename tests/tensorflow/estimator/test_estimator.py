"""Estimator and tf_slim, which need TensorFlow 2.15. `make test-estimator` runs this folder."""

import os
import subprocess
import sys

import numpy as np
import pytest

from tests import manual
from tests.tensorflow.estimator import estimator_job as job

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture
def estimator(tf):
    pytest.importorskip("tensorflow_estimator")
    return tf.compat.v1.estimator


def run_job(name, folder):
    command = [sys.executable, "-m", f"tests.tensorflow.estimator.{name}", folder]
    environment = os.environ | {"TF_CPP_MIN_LOG_LEVEL": "3", "CUDA_VISIBLE_DEVICES": "-1"}
    done = subprocess.run(command, cwd=manual.ROOT, env=environment, capture_output=True, text=True, timeout=300)
    assert done.returncode == 0, done.stderr


def numpy_model():
    """Return the expected variables after the job's Adagrad steps, using the mean of each row's gradients."""
    values = {
        "item/weights": np.zeros((job.NUM_IDS, 1)),
        "word_embedding/embedding_weights": np.full((job.NUM_IDS, 2), job.FIRST_ROW),
        "word_embedding/weights": np.zeros((2, 1)),
        "bias_weights": np.zeros(1),
    }
    items, words, projection, bias = values.values()
    squares = {name: np.full_like(value, 0.1) for name, value in values.items()}
    data = [job.batches("chief"), job.batches("worker")]
    for step in range(job.NUM_STEPS):
        sums = [np.zeros_like(value) for value in values.values()]
        counts = [np.zeros((job.NUM_IDS, 1)), np.zeros((job.NUM_IDS, 1)), 2, 2]
        for features, labels in data:
            item, word = features["item"][step], features["word"][step]
            embedded = words[word].mean(1)
            error = 2 * (items[item].sum(1) + embedded @ projection + bias - labels[step]) / job.BATCH_SIZE
            np.add.at(sums[0], item, error[:, None])
            np.add.at(sums[1], word, (error @ projection.T / 2)[:, None])
            sums[2] += embedded.T @ error
            sums[3] += error.sum()
            counts[0][np.unique(item)] += 1
            counts[1][np.unique(word)] += 1
        for name, total, count in zip(values, sums, counts, strict=True):
            mean = total / np.maximum(count, 1)
            squares[name] += mean**2
            values[name] -= 0.1 * mean / np.sqrt(squares[name])
    return values


@pytest.mark.usefixtures("estimator")
def test_train_and_evaluate_on_a_cluster_matches_numpy(tf, tmp_path):
    run_job("estimator_job", tmp_path)
    assert tf.train.load_variable(str(tmp_path), "global_step") == job.NUM_STEPS
    for name, expected in numpy_model().items():
        actual = tf.train.load_variable(str(tmp_path), f"linear_model/{name}")
        np.testing.assert_allclose(actual, expected, atol=1e-5, err_msg=name)
    assert list((tmp_path / "eval").iterdir())


def test_canned_estimator_trains_twice_with_one_optimizer(tf, gqtf, estimator, tmp_path):
    v1 = tf.compat.v1

    def input_fn():
        return v1.data.Dataset.from_tensors(({"word": [[2], [0], [2]]}, [[1.0], [0.0], [1.0]])).repeat()

    def train(optimizer, hooks, folder):
        word = v1.feature_column.categorical_column_with_identity("word", 3)
        columns = [v1.feature_column.embedding_column(word, 2, initializer=v1.ones_initializer())]
        model = estimator.LinearRegressor(columns, str(tmp_path / folder), optimizer=optimizer)
        for last_step in 3, 6:
            model.train(input_fn, hooks, max_steps=last_step)
        # As with TensorFlow's class, Adam's own variables are outside the head's name scope.
        names = model.get_variable_names()
        return {name.removeprefix("linear/head/"): model.get_variable_value(name) for name in names}

    sync = gqtf.SyncReplicasOptimizer(v1.train.AdamOptimizer(0.1), 1)
    ours = train(sync, [sync.make_session_run_hook(True, num_tokens=0)], "ours")
    plain = train(v1.train.AdamOptimizer(0.1), [], "plain")
    assert ours.keys() == plain.keys()
    for name in plain:
        np.testing.assert_allclose(ours[name], plain[name], rtol=1e-5, err_msg=name)


def test_slim_trains_in_one_session_and_on_a_cluster(tf, tmp_path):
    pytest.importorskip("tf_slim")
    run_job("slim_job", tmp_path)
    for form in "session", "cluster":
        step, table = (tf.train.load_variable(str(tmp_path / form), name) for name in ("global_step", "table"))
        assert step >= 5
        assert table.tolist() == [-step, 0, -2 * step]
