"""What the manual lists as a limit raises an error, and leaves the optimizer as it was."""

import pickle
import sys

import pytest

from tests.keras.support import Loop, assert_close, fit, keras, make_model, optimizers, tf


def traced(function, **options):
    return tf.function(function, [], autograph=False, **options)


def reader_of(slot):
    return lambda: tf.reduce_sum(slot)


@pytest.fixture
def loop():
    loop = Loop(optimizers.RMSprop()).train(3)
    yield loop
    assert_close(loop.state(), Loop(keras.optimizers.RMSprop()).train(3).state())


@pytest.mark.parametrize("trains", [False, True])
def test_compiling_a_traced_function_later_raises_and_its_advice_works(trains, loop):
    def body():
        if trains:
            loop.sparse_step.python_function(tf.range(8), tf.ones([8, 4]))
        return tf.reduce_sum(loop.optimizer.variables[-1])

    def compiled(inner):
        return traced(lambda: inner(), jit_compile=True)

    inner = traced(body)
    inner.get_concrete_function()
    with pytest.raises(tf.errors.InvalidArgumentError, match=r"define_the_inner_tf\.function_anew"):
        compiled(inner)()
    assert "MutexV2" not in str(compiled(traced(body)).get_concrete_function().graph.as_graph_def())


def test_freezing_a_function_that_captures_a_slot_raises_and_its_advice_works(loop):
    from tensorflow.python.framework.convert_to_constants import convert_variables_to_constants_v2

    def frozen(slot):
        return convert_variables_to_constants_v2(traced(reader_of(slot)).get_concrete_function())()

    slot = loop.optimizer.variables[-1]
    with pytest.raises(ValueError, match="capture_a_copy_of_the_slot"):
        frozen(slot)
    assert frozen(tf.Variable(slot.numpy()))[0] == tf.reduce_sum(slot)


def test_export_without_the_optimizer_raises_and_its_advice_works(loop, tmp_path):
    exported = tf.Module()
    exported.table, exported.slot = loop.table, loop.optimizer.variables[-1]
    exported.read = traced(reader_of(exported.slot))
    with pytest.raises(AssertionError, match="attach that optimizer to the exported object"):
        tf.saved_model.save(exported, tmp_path)
    exported.optimizer = loop.optimizer
    tf.saved_model.save(exported, tmp_path)
    loaded = tf.saved_model.load(tmp_path)
    assert loaded.read() == exported.read()


def test_tensorflow_lite_rejects_our_step(loop, tmp_path):
    def step():
        loop.sparse_step.python_function(tf.range(8), tf.ones([8, 4]))
        return loop.table[0]

    exported = tf.Module()
    exported.table, exported.optimizer, exported.step = loop.table, loop.optimizer, traced(step)
    tf.saved_model.save(exported, tmp_path, signatures=exported.step)
    converter = tf.lite.TFLiteConverter.from_saved_model(str(tmp_path))
    converter.target_spec.supported_ops = [tf.lite.OpsSet.TFLITE_BUILTINS, tf.lite.OpsSet.SELECT_TF_OPS]
    with pytest.raises(Exception, match="unsupported"):
        converter.convert()


def test_legacy_file_names_gradquorum_if_that_is_not_imported(monkeypatch, tmp_path):
    model = make_model()
    model.compile(optimizers.Adam(), keras.losses.MeanSquaredError())
    fit(model, 2).save(tmp_path / "model.h5")
    assert type(keras.saving.load_model(tmp_path / "model.h5").optimizer) is optimizers.Adam
    monkeypatch.delitem(keras.saving.get_custom_objects(), "gradquorum>Adam")
    with pytest.raises((TypeError, ValueError), match="gradquorum>Adam"):
        keras.saving.load_model(tmp_path / "model.h5")
    assert_close(keras.saving.load_model(tmp_path / "model.h5", compile=False).get_weights(), model.get_weights())


def test_optimizer_that_is_pickled_alone_names_gradquorum_if_that_is_missing(monkeypatch):
    data = pickle.dumps(optimizers.Adam())
    with monkeypatch.context() as patch:
        for module in "gradquorum.keras.subclasses", "gradquorum.keras.optimizers":
            patch.setitem(sys.modules, module, None)
        with pytest.raises(ModuleNotFoundError, match="gradquorum"):
            pickle.loads(data)
