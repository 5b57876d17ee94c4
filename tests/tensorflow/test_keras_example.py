"""examples/keras_wordnet.py and the manual's `train_step` train the same models as Keras alone."""

import re

import numpy as np
import pytest

from tests.examples import import_example
from tests.manual import block

LICENSE = "  1 This software and database is being provided to you, the LICENSEE, by\n"


@pytest.fixture(scope="module")
def keras(tf):
    return pytest.importorskip("keras", minversion="3")


@pytest.fixture(scope="module")
def example(keras):
    return import_example("keras_wordnet")


@pytest.fixture
def run(example, monkeypatch):
    def run(*arguments):
        monkeypatch.setattr("sys.argv", ["keras_wordnet.py", *arguments])
        example.main()

    return run


@pytest.mark.long
def test_example_learns_the_same_with_either_optimizer(keras, example, run, monkeypatch, tmp_path, capsys):
    nouns = [f"{i:08} {3 + i % 26:02} n 01 noun 0 000 | kind{i % 26} of thing{i}\n" for i in range(1000)]
    (path := tmp_path / "data.noun").write_text(LICENSE + "".join(nouns))
    monkeypatch.setattr(example, "ROWS", 50_000)
    optimizers, compile_model = [], keras.Sequential.compile

    def record(model, optimizer, *arguments, **options):
        optimizers.append(type(optimizer))
        compile_model(model, optimizer, *arguments, **options)

    monkeypatch.setattr(keras.Sequential, "compile", record)
    run(f"--data={path}", "--epochs=6")
    run(f"--data={path}", "--epochs=6", "--plain")
    results = re.findall(r"held-out loss (\S+); held-out accuracy (\S+)", capsys.readouterr().out)
    ours, plain = np.float64(results)
    assert optimizers == [example.optimizers.Adam, keras.optimizers.Adam]
    np.testing.assert_allclose(ours, plain, atol=2e-4)
    assert ours[1] > 0.6


def test_example_reads_every_noun_of_wordnet(example):
    if not example.WORDNET.exists():
        pytest.skip("needs wordnet-base")
    ids, categories = example.read_examples(example.WORDNET)
    assert ids.shape == (82_115, 2 * example.WORDS)
    assert set(categories) == set(range(example.CATEGORIES))


def test_example_needs_enough_nouns_to_hold_some_out(run, tmp_path, capsys):
    (path := tmp_path / "data.noun").write_text(LICENSE + "00001740 03 n 01 entity 0 000 | thing\n")
    with pytest.raises(SystemExit, match="2"):
        run(f"--data={path}")
    assert "expected 10 or more nouns, got 1" in capsys.readouterr().err


@pytest.mark.one_case
@pytest.mark.usefixtures("gqtf")
@pytest.mark.parametrize("regularizer", [None, "l2"])
def test_train_step_in_the_manual_matches_gradient_accumulation_steps(keras, regularizer):
    exec(block("tf-train-step"), names := {})
    ids = np.random.default_rng(0).integers(10, size=(18, 2))

    def train(model_class, **options):
        keras.utils.set_random_seed(0)
        table = keras.layers.Embedding(20, 4, embeddings_regularizer=regularizer)
        model = model_class([keras.Input([2], dtype="int64"), table, keras.layers.Flatten(), keras.layers.Dense(1)])
        model.compile(keras.optimizers.Adam(0.1, **options), "mse", jit_compile=False)
        history = model.fit(ids, ids[:, 0] % 2, batch_size=2, shuffle=False, verbose=0).history
        return np.concatenate([history["loss"], *map(np.ravel, model.get_weights())])

    expected = train(keras.Sequential, gradient_accumulation_steps=4)
    np.testing.assert_allclose(train(names["Accumulating"]), expected, atol=1e-5)


@pytest.mark.usefixtures("gqtf")
@pytest.mark.filterwarnings("ignore:Gradients do not exist")
@pytest.mark.parametrize("case", ["sample_weight", "train_on_batch", "unused weight", "short last batch"])
def test_train_step_in_the_manual_handles_what_keras_handles(keras, case):
    exec(block("tf-train-step"), names := {})
    rng = np.random.default_rng(0)
    ids = rng.integers(10, size=(17 if case == "short last batch" else 18, 2))
    labels = ids[:, 0] % 2
    sample_weight = rng.random(len(ids)) if case == "sample_weight" else None

    def train(model_class, **options):
        keras.utils.set_random_seed(0)
        table = keras.layers.Embedding(20, 4)
        if case == "unused weight":
            table.add_weight(shape=[2], initializer="ones")  # A gradient of zeros would let AdamW decay it.
        model = model_class([keras.Input([2], dtype="int64"), table, keras.layers.Flatten(), keras.layers.Dense(1)])
        model.compile(keras.optimizers.AdamW(0.1, **options), "mse", weighted_metrics=["mae"], jit_compile=False)
        if case == "train_on_batch":
            logs = [model.train_on_batch(x, y) for x, y in zip(np.split(ids, 9), np.split(labels, 9), strict=True)]
        else:
            history = model.fit(ids, labels, batch_size=2, sample_weight=sample_weight, shuffle=False, verbose=0)
            logs = history.history.values()
        return np.concatenate([*logs, *map(np.ravel, model.get_weights())])

    expected = train(keras.Sequential, gradient_accumulation_steps=4)
    np.testing.assert_allclose(train(names["Accumulating"]), expected, atol=1e-5)
