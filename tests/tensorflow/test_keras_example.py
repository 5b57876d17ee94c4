"""examples/keras_wordnet.py trains the same model as Keras's own accumulation, and can be saved and resumed."""

import importlib
import re
from pathlib import Path

import numpy as np
import pytest

from tests.manual import block

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

ROWS, BATCH_SIZE = 200, 4
IDS = np.random.default_rng(0).zipf(1.3, (26 * BATCH_SIZE, 16)) % ROWS
CATEGORIES = IDS[:, 0] % 26


@pytest.fixture(scope="module")
def keras(gqtf):
    return pytest.importorskip("keras", minversion="3")


@pytest.fixture(scope="module")
def example(keras):
    return importlib.import_module("examples.keras_wordnet")


@pytest.fixture(scope="module")
def build(keras, example):
    def build(*classes, seed=0):
        keras.utils.set_random_seed(seed)
        model = example.build_model(*classes, rows=ROWS)
        model.optimizer.build(model.trainable_weights)
        return model

    return build


@pytest.fixture(scope="module")
def uninterrupted(build):
    fit(model := build(), 0, 26)
    return weights_of(model)


def fit(model, first_batch, end_batch, **options):
    part = slice(first_batch * BATCH_SIZE, end_batch * BATCH_SIZE)
    return model.fit(IDS[part], CATEGORIES[part], BATCH_SIZE, shuffle=False, verbose=0, **options).history


def weights_of(model):
    """Return the table and the dense layer's weights as one vector."""
    return np.concatenate([weight.numpy().ravel() for weight in (model.weights[0], *model.weights[-2:])])


def test_model_and_metrics_match_gradient_accumulation_steps(keras, build):
    """An epoch ends in the middle of a round, and the second epoch has another learning rate."""
    ours, theirs = build(), build(keras.Model, keras.layers.Embedding)
    schedule = keras.callbacks.LearningRateScheduler(lambda epoch: [0.3, 0.1][epoch])
    options = {"epochs": 2, "callbacks": [schedule], "class_weight": {1: 2.0}, "validation_data": (IDS, CATEGORIES)}
    found, expected = fit(ours, 0, 26, **options), fit(theirs, 0, 26, **options)
    assert theirs.optimizer.gradient_accumulation_steps == 8
    assert found == {name: pytest.approx(values, rel=1e-4) for name, values in expected.items()}
    np.testing.assert_allclose(weights_of(ours), weights_of(theirs), atol=1e-5)


def test_checkpoint_in_mid_round_resumes_exactly(tf, build, uninterrupted, tmp_path):
    fit(first := build(), 0, 11)
    path = tf.train.Checkpoint(model=first).save(str(tmp_path / "model"))
    second = build(seed=1)
    tf.train.Checkpoint(model=second).restore(path)
    fit(second, 11, 26)
    np.testing.assert_array_equal(weights_of(second), uninterrupted)


@pytest.mark.parametrize(("batches", "is_exact"), [(8, True), (11, False)])
def test_keras_file_resumes_exactly_only_between_rounds(keras, build, uninterrupted, tmp_path, batches, is_exact):
    fit(first := build(), 0, batches)
    first.save(tmp_path / "model.keras")
    fit(second := keras.saving.load_model(tmp_path / "model.keras"), batches, 26)
    assert np.array_equal(weights_of(second), uninterrupted) == is_exact
    assert second.layers[1].accumulator.num_accumulated() == 26 % 8


def test_training_repeats_after_loading_earlier_weights(build, uninterrupted, tmp_path):
    fit(model := build(), 0, 8)
    model.save_weights(tmp_path / "model.weights.h5")
    fit(model, 8, 24)
    model.load_weights(tmp_path / "model.weights.h5")
    fit(model, 8, 26)
    np.testing.assert_array_equal(weights_of(model), uninterrupted)


def test_program_learns_the_categories(example, monkeypatch, capsys):
    if not example.WORDNET.exists():
        pytest.skip("needs wordnet-base")
    monkeypatch.setattr("sys.argv", ["keras_wordnet.py", "--epochs=1"])
    example.main()
    assert float(re.search(r"held-out accuracy (\S+)", capsys.readouterr().out)[1]) > 0.6


def test_manual_shows_the_layer_of_the_example(example):
    assert block("keras-layer") in Path(example.__file__).read_text(encoding="utf-8")
