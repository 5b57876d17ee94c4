"""An accumulator as an attribute of a Keras model: Keras 3, or Keras 2 with TensorFlow 2.15."""

import copy

import numpy as np
import pytest

import gradquorum as gq
from tests.tensorflow.test_checkpoint import STORED, logged


@pytest.fixture(scope="module")
def make_model(tf, gqtf):
    class Accumulating(tf.keras.Model):
        """Uses each batch as the gradient of its one weight, and subtracts the mean of every two."""

        def __init__(self, **options):
            super().__init__(**options)
            self.table = self.add_weight(name="table", shape=(1, 1), initializer="zeros")
            self.acc = gqtf.SparseConditionalAccumulator(tf.float32, (1, 1))
            self.passes_step = True

        def call(self, batch):
            return batch * self.table

        def train_step(self, batch):
            def update():
                self.optimizer.apply_gradients([(self.acc.take_indexed_slices_grad(2), self.table)])

            self.acc.apply_grad([0], batch, local_step=self.optimizer.iterations if self.passes_step else None)
            tf.cond(self.acc.num_accumulated() >= 2, update, lambda: None)
            return {"loss": tf.constant(0.0)}

    def make(jit_compile=False):
        model = Accumulating()
        model(tf.ones((1, 1)))
        model.compile(tf.keras.optimizers.SGD(1.0), jit_compile=jit_compile)
        model.optimizer.build([model.table])
        return model

    with tf.keras.utils.custom_object_scope({"Accumulating": Accumulating}):
        yield make


def fit(model, *gradients):
    model.fit(np.float32(gradients)[:, None], batch_size=1, shuffle=False, verbose=0)
    return model.table.numpy().item()


def test_new_model_resumes_in_the_middle_of_a_round(tf, make_model, tmp_path):
    model, resumed = make_model(), make_model()
    fit(model, 1, 3, 10)
    path = tf.train.Checkpoint(model=model).save(str(tmp_path / "saved"))
    tf.train.Checkpoint(model=resumed).restore(path).assert_consumed()
    assert fit(resumed, 30) == fit(model, 30) == -22


def test_loading_earlier_weights_warns_and_the_advice_works(make_model, tmp_path):
    model, path = make_model(), str(tmp_path / "early.weights.h5")
    fit(model, 1, 1)
    model.save_weights(path)
    fit(model, 1, 1, 1, 1)
    model.load_weights(path)
    with pytest.warns(gq.StaleGradientWarning, match="load_weights, call set_global_step"):
        assert fit(model, *[1] * 20) == -1
    model.acc.set_global_step(model.optimizer.iterations)
    assert fit(model, 1, 1) == -2


def test_training_without_a_local_step_repeats_after_loading_earlier_weights(make_model, tmp_path):
    model, path = make_model(), str(tmp_path / "early.weights.h5")
    model.passes_step = False
    fit(model, 1, 3)
    model.save_weights(path)
    assert fit(model, 10, 30, 100, 300) == -222
    model.load_weights(path)
    assert fit(model, 10, 30, 100, 300) == -222


@pytest.mark.parametrize(("batches", "is_exact"), [(2, True), (3, False)])
def test_keras_file_resumes_exactly_only_between_rounds(tf, make_model, tmp_path, batches, is_exact):
    pytest.importorskip("keras", minversion="3")
    gradients = 1, 3, 10, 30, 100, 300
    model, path = make_model(), str(tmp_path / "model.keras")
    fit(model, *gradients[:batches])
    model.save(path)
    resumed = tf.keras.models.load_model(path)
    assert (fit(resumed, *gradients[batches:]) == -222) == is_exact


def test_saved_copied_and_exported_models_have_only_the_weights(tf, make_model, tmp_path):
    model, path = make_model(), str(tmp_path / "model.keras")
    fit(model, 1, 3, 10)
    if tf.__version__.startswith("2.15."):
        path = str(tmp_path / "model")  # Keras 2 writes a SavedModel by default.
    model.save(path)
    for other in (tf.keras.models.load_model(path), copy.deepcopy(model)):
        assert (other.table.numpy().item(), other.acc.num_accumulated()) == (-2, 0)
    model.export(str(tmp_path / "exported"))
    assert tf.saved_model.load(str(tmp_path / "exported")).serve(tf.ones((1, 1))) == -2


def test_accumulators_in_a_tuple_are_stored(tf, kind, tmp_path):
    layer = tf.keras.layers.Layer()
    layer.accumulators = (kind.make(),)
    checkpoint = tf.train.Checkpoint(layer=layer)
    path = checkpoint.save(str(tmp_path / "saved"))
    kind.apply(layer.accumulators[0], 1)
    checkpoint.restore(path)
    assert layer.accumulators[0].num_accumulated() == 0


def test_fit_with_jit_compile_is_rejected_with_advice(tf, make_model):
    with pytest.raises(tf.errors.InvalidArgumentError, match=r"pass jit_compile=False to model\.compile"):
        fit(make_model(jit_compile=True), 1)


def add_accumulators(tf, kind, layer):
    """Put accumulators into each kind of container, and return them."""
    made = [kind.make() for _ in range(7)]
    tower = tf.keras.layers.Layer()
    tower.acc, tower.listed = made[5], [made[6]]
    layer.acc, layer.listed, layer.named, layer.nested = made[0], [made[1]], {"a/b": made[3]}, ([made[4]],)
    layer.listed.append(made[2])
    layer.towers = [tower]
    return made


@pytest.mark.parametrize("is_built_later", [False, True])
def test_accumulators_in_lists_and_dicts_are_restored(tf, kind, tmp_path, caplog, is_built_later):
    model = tf.keras.Model()
    for index, acc in enumerate(add_accumulators(tf, kind, model)):
        kind.apply(acc, index)
    paths = [tf.train.Checkpoint(model=model).write(str(tmp_path / "saved"))]
    assert not logged(caplog)
    if kind.name == "sparse" and not tf.__version__.startswith("2.15."):
        paths.append(str(STORED / "keras-containers"))  # Keras 3 wrote this from the model above. Never change it.
    for path in paths:
        resumed = tf.keras.Model()
        if not is_built_later:
            made = add_accumulators(tf, kind, resumed)
        status = tf.train.Checkpoint(model=resumed).read(path)
        if is_built_later:
            made = add_accumulators(tf, kind, resumed)
        assert tf.function(made[1].num_accumulated, autograph=False)() == 1
        assert [kind.drain(acc) for acc in made] == [(0, 1, index) for index in range(7)]
        status.assert_consumed()


def test_accumulator_of_the_first_step_is_created_again_after_loading_a_saved_model(tf, kind, tmp_path):
    class Lazy(tf.keras.Model):
        def __init__(self, **options):
            super().__init__(**options)
            self.acc = self.pair = None

        def call(self, batch):
            return batch

        def train_step(self, batch):
            if self.acc is None:
                self.acc = kind.make()
            if self.pair is None:
                self.pair = kind.make(), kind.make()
            for acc in self.acc, self.pair[1]:
                kind.apply(acc, 1)
            return {}

    def count_after_fit(model):
        model(tf.ones((1, 1)))
        model.compile("sgd", run_eagerly=True)
        model.fit(np.ones((1, 1)), verbose=0)
        return model.acc.num_accumulated()

    model = Lazy()
    assert count_after_fit(model) == 1
    if tf.__version__.startswith("2.15."):  # Keras 3 cannot load a SavedModel.
        model.save(str(tmp_path))
        assert count_after_fit(tf.keras.models.load_model(str(tmp_path), {"Lazy": Lazy})) == 1
    tf.saved_model.save(model, str(tmp_path))
    assert not {"acc", "pair"} & vars(tf.saved_model.load(str(tmp_path))).keys()


def test_plain_accumulator_accepts_the_optimizers_iterations_as_a_step(tf):
    optimizer = tf.keras.optimizers.SGD()
    optimizer.iterations.assign(3)
    with gq.SparseConditionalAccumulator("float32") as acc:
        acc.set_global_step(optimizer.iterations)
        assert acc.apply_grad([0], [[1.0]], local_step=optimizer.iterations).step == 3
        optimizer.iterations.assign(2)
        assert acc.apply_grad([0], [[1.0]], local_step=optimizer.iterations).lag == 1
        with pytest.raises(gq.InvalidDTypeError, match="local_step: expected an integer"):
            acc.apply_grad([0], [[1.0]], local_step=optimizer.learning_rate)
