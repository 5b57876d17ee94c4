"""examples/keras_wordnet.py trains the same model as Keras's own accumulation, and can be saved and resumed."""

import importlib
import re
import warnings

import numpy as np
import pytest

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

ROWS, BATCH_SIZE = 200, 4
IDS = np.random.default_rng(0).zipf(1.3, (26 * BATCH_SIZE, 16)) % ROWS
CATEGORIES = IDS[:, 0] % 26
FIRST_TABLES = np.random.default_rng(1).normal(0, 0.3, (2, ROWS, 4))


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


@pytest.fixture
def check(keras, example):
    """Return a function that compares `train(model_class, tables)` with Keras's own classes."""

    def run(train, model_class, embedding_class):
        tables = [embedding_class(ROWS, 4) for _ in range(2)]
        for table, values in zip(tables, FIRST_TABLES, strict=True):
            table(IDS)
            table.weights[0].assign(values)
        keras.utils.set_random_seed(0)
        history = train(model_class, tables)
        return history, np.stack([table.weights[0].numpy() for table in tables])

    def check(train, trained=(True, True)):
        history, tables = run(train, example.SparseModel, example.SparseEmbedding)
        expected_history, expected_tables = run(train, keras.Model, keras.layers.Embedding)
        assert tuple(np.abs(expected_tables - FIRST_TABLES).max((1, 2)) > 1e-3) == trained
        np.testing.assert_allclose(tables, expected_tables, atol=1e-5)
        assert history == {name: pytest.approx(values, rel=1e-4) for name, values in expected_history.items()}

    return check


def two_towers(keras, model_class, towers, *, dtype="int64", head=lambda score: score):
    ids = keras.Input([16], dtype=dtype)
    vectors = [keras.layers.GlobalAveragePooling1D()(tower(ids)) for tower in towers]
    return model_class(ids, head(keras.layers.Dot(1)(vectors)))


def compiled(keras, model, learning_rate=0.1, steps=3):
    model.compile(keras.optimizers.Adagrad(learning_rate, gradient_accumulation_steps=steps), "mse", jit_compile=False)
    return model


@pytest.mark.parametrize("head", ["none", "frozen", "trained"])
def test_schedule_advances_with_or_without_dense_weights(keras, check, head):
    def train(model_class, tables):
        layer = keras.layers.Identity() if head == "none" else keras.layers.Dense(1, trainable=head == "trained")
        warm_up = keras.optimizers.schedules.CosineDecay(0.0, 10, warmup_target=0.1, warmup_steps=6)
        model = compiled(keras, two_towers(keras, model_class, tables, head=layer), warm_up)
        return fit(model, 0, 10) | {"iterations": int(model.optimizer.iterations)}

    check(train)


@pytest.mark.parametrize("nesting", ["sequential", "layer", "shared", "unused"])
def test_nested_tables_train(keras, check, nesting):
    class Tower(keras.Layer):
        def __init__(self, **tables):
            super().__init__()
            self.tables = tables

        def call(self, ids):
            return self.tables["used"](ids)

    def train(model_class, tables):
        tower_of = {
            "sequential": lambda table: keras.Sequential([keras.Sequential([table])]),
            "layer": lambda table: Tower(used=table),
            "shared": lambda table: keras.Sequential([tables[0]]),
            "unused": lambda table: Tower(used=tables[0], unused=tables[1]),
        }[nesting]
        return fit(compiled(keras, two_towers(keras, model_class, map(tower_of, tables))), 0, 7)

    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "Gradients do not exist")
        check(train, trained=(True, nesting in ("sequential", "layer")))


def test_tables_that_a_subclass_adds_in_build_train(keras, example, check):
    example.SparseModel.__bases__ = (keras.Model,)  # Keras replaces the base whenever a test makes a functional model.

    def train(model_class, tables):
        class Model(model_class):
            def build(self, shape):
                self.inner = two_towers(keras, keras.Model, tables)

            def call(self, ids):
                return self.inner(ids)

        return fit(compiled(keras, Model()), 0, 7)

    check(train)


def test_tables_train_inside_a_plain_model(keras, check):
    def train(model_class, tables):
        return fit(compiled(keras, keras.Sequential([two_towers(keras, model_class, tables)])), 0, 7)

    check(train)


def test_tables_train_eagerly(keras, check):
    def train(model_class, tables):
        model = two_towers(keras, model_class, tables)
        for _ in range(2):
            compiled(keras, model).run_eagerly = True
            history = fit(model, 0, 4)
        return history

    check(train)


def test_frozen_table_does_not_train(keras, check):
    def train(model_class, tables):
        tables[1].trainable = False
        return fit(compiled(keras, two_towers(keras, model_class, tables)), 0, 7)

    check(train, trained=(True, False))


@pytest.mark.parametrize(("new", "batches"), [("optimizer", 6), ("optimizer", 5), ("model", 5), ("loss", 5)])
def test_second_compile_starts_afresh_only_with_a_new_optimizer(keras, check, new, batches):
    def train(model_class, tables):
        fit(model := compiled(keras, two_towers(keras, model_class, tables)), 0, batches)
        if new == "model":
            model = two_towers(keras, model_class, tables)
        if new == "loss":
            model.compile(model.optimizer, "mae", jit_compile=False)
        else:
            compiled(keras, model, steps=4)
        return fit(model, batches, 14)

    check(train)


@pytest.mark.parametrize("method", ["fit", "train_on_batch"])
def test_going_back_to_an_earlier_optimizer_is_rejected(keras, example, method):
    tables = [example.SparseEmbedding(ROWS, 4)] * 2
    first, second = (compiled(keras, two_towers(keras, example.SparseModel, tables)) for _ in range(2))
    for model in first, second:
        getattr(model, method)(IDS, CATEGORIES)
    with pytest.raises(ValueError, match="another optimizer has reset"):
        getattr(first, method)(IDS, CATEGORIES)
    getattr(second, method)(IDS, CATEGORIES)


@pytest.mark.parametrize("dtype", ["float32", "uint8"])
def test_ids_may_have_any_numeric_dtype(keras, check, dtype):
    check(lambda *parts: fit(compiled(keras, two_towers(keras, *parts, dtype=dtype)), 0, 7))


@pytest.mark.parametrize("nest", [lambda one: {"score": one}, lambda one: (one, 2 * one)], ids=["dict", "tuple"])
def test_labels_may_be_nested(keras, check, nest):
    """The last batch is smaller, so the mean loss depends on the batch sizes."""

    def train(model_class, tables):
        model = compiled(keras, two_towers(keras, model_class, tables, head=nest))
        model.compile(model.optimizer, keras.tree.map_structure(lambda _: "mse", nest(0)), jit_compile=False)
        return {"loss": model.fit(IDS, nest(CATEGORIES), 10, shuffle=False, verbose=0).history["loss"]}

    check(train)


@pytest.mark.parametrize("policy", ["mixed_float16", "mixed_bfloat16"])
def test_mixed_precision_is_rejected(keras, build, request, policy):
    request.addfinalizer(lambda: keras.config.set_dtype_policy("float32"))
    keras.config.set_dtype_policy(policy)
    with pytest.raises(ValueError, match="mixed precision"):
        fit(build(), 0, 1)


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("Adam", {}),
        ("Adagrad", {"gradient_accumulation_steps": None}),
        ("Adagrad", {"use_ema": True}),
        *(("Adagrad", {name: 0.5}) for name in ("clipnorm", "clipvalue", "global_clipnorm")),
        *(("Adagrad", {name: 0.5}) for name in ("weight_decay", "loss_scale_factor")),
    ],
)
def test_optimizer_that_the_tables_would_not_follow_is_rejected(keras, build, name, options):
    model = build()
    optimizer = getattr(keras.optimizers, name)(**{"gradient_accumulation_steps": 2} | options)
    model.compile(optimizer, model.loss, jit_compile=False)
    with pytest.raises(ValueError, match="SparseModel needs Adagrad"):
        fit(model, 0, 1)


def test_optimizer_keeps_no_state_for_the_table(keras, example, tmp_path):
    fit(model := example.build_model(rows=ROWS), 0, 1)
    model.save(tmp_path / "model.keras")
    for one in model, keras.saving.load_model(tmp_path / "model.keras"):
        assert all(ROWS not in variable.shape for variable in one.optimizer.variables)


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
