"""An accumulator as an attribute of a Keras model: Keras 3, or Keras 2 with TensorFlow 2.15."""

import copy

import numpy as np
import pytest

import gradquorum as gq

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore::DeprecationWarning")]


@pytest.fixture(scope="module")
def make_model(tf, gqtf):
    class Accumulating(tf.keras.Model):
        """Uses each batch as the gradient of its one weight, and subtracts the mean of every two."""

        def __init__(self, **options):
            super().__init__(**options)
            self.table = self.add_weight(name="table", shape=(1, 1), initializer="zeros")
            self.acc = gqtf.SparseConditionalAccumulator(tf.float32, (1, 1))

        def call(self, batch):
            return batch * self.table

        def train_step(self, batch):
            def update():
                self.optimizer.apply_gradients([(self.acc.take_indexed_slices_grad(2), self.table)])

            self.acc.apply_grad([0], batch, local_step=self.optimizer.iterations)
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
