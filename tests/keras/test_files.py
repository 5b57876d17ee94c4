"""Training resumes from each kind of file, which holds the slots as Keras would."""

import copy
import gc
import pickle
import shutil
from pathlib import Path

import cloudpickle
import numpy as np
import pytest

from tests.interpreters import TENSORFLOW, run_python
from tests.keras.support import (
    NAMES,
    Loop,
    assert_close,
    batches,
    both,
    fit,
    keras,
    make_model,
    optimizers,
    state_of,
    tf,
    values_of,
)

pytestmark = pytest.mark.usefixtures("only_our_updates")

GOLDEN = Path(__file__).parents[1] / "released" / "formats" / "keras"
"""Files that hold `trained(optimizers)`: "portable" is from `save_portable`, and the others from 0.9.0."""
FORMS = ["model.keras", "model.weights.h5", "checkpoint"]


def new_model(module):
    model = make_model(module.Adam(0.01, gradient_accumulation_steps=3))
    model.optimizer.build(model.trainable_weights)
    return model


def trained(module):
    """Return a model in the middle of a round."""
    return fit(new_model(module), 20)


def save(model, path):
    if path.name == "checkpoint":
        tf.train.Checkpoint(model=model, optimizer=model.optimizer).write(path)
    else:
        (model.save if path.suffix == ".keras" else model.save_weights)(path)


def save_portable(folder):
    model = trained(optimizers)
    model.save(folder / "model.keras")
    (folder / "model.pickle").write_bytes(pickle.dumps(model))


def unpack(name, folder):
    pytest.importorskip("keras", minversion="3.16")  # An older Keras cannot read the layers in these files.
    shutil.unpack_archive(GOLDEN / f"{name}.tar.xz", folder, filter="data")


def unpickle(path):
    return pickle.loads(path.read_bytes())


def load(model, path):
    if path.name == "checkpoint":
        tf.train.Checkpoint(model=model, optimizer=model.optimizer).read(str(path)).assert_consumed()
    else:
        model.load_weights(path)
    return model


def finish(model):
    return state_of(fit(model, 10, seed=1))


@pytest.fixture(scope="module")
def uninterrupted():
    return finish(trained(keras.optimizers))


@pytest.mark.one_case
@pytest.mark.parametrize("form", FORMS)
def test_training_resumes_with_our_optimizer_and_with_keras(form, uninterrupted, tmp_path):
    model = trained(optimizers)
    save(model, tmp_path / form)
    continued = finish(model)
    assert_close(continued, uninterrupted)
    np.testing.assert_equal(finish(load(model, tmp_path / form)), continued)  # The load replaces the lazy state.
    assert_close(finish(load(new_model(keras.optimizers), tmp_path / form)), uninterrupted)


def test_training_resumes_from_the_files_of_keras_optimizer(uninterrupted, tmp_path):
    theirs, ours = trained(keras.optimizers), new_model(optimizers)
    for form in FORMS:
        save(theirs, tmp_path / form)
        assert_close(finish(load(ours, tmp_path / form)), uninterrupted)


def test_golden_files_resume(uninterrupted, tmp_path):
    unpack("files", tmp_path)
    model = keras.saving.load_model(tmp_path / "model.keras")
    assert type(model.optimizer) is optimizers.Adam
    assert_close(finish(model), uninterrupted)
    for form in FORMS[1:]:
        assert_close(finish(load(model, tmp_path / form)), uninterrupted)


def test_copy_of_a_model_trains_on_independently(uninterrupted):
    model = trained(optimizers)
    copied = copy.deepcopy(model)
    assert type(copied.optimizer) is optimizers.Adam
    assert_close(finish(copied), uninterrupted)
    assert_close(finish(model), uninterrupted)


@pytest.mark.long
def test_backup_and_restore_equals_an_uninterrupted_run(tmp_path):
    def run(model, *callbacks):
        return state_of(fit(model, 7, epochs=3, callbacks=list(callbacks)))

    def interrupt(epoch, logs):
        if epoch == 2:
            raise InterruptedError

    backup = keras.callbacks.BackupAndRestore(str(tmp_path / "backup"))
    with pytest.raises(InterruptedError):
        run(new_model(optimizers), backup, keras.callbacks.LambdaCallback(on_epoch_begin=interrupt))
    resumed = make_model(optimizers.Adam(0.01, gradient_accumulation_steps=3))
    assert_close(run(resumed, backup), run(new_model(keras.optimizers)))


def test_checkpoint_has_the_same_keys_as_with_keras(tmp_path):
    def keys(module):
        save(new_model(module), tmp_path / "checkpoint")
        return tf.train.list_variables(str(tmp_path / "checkpoint"))

    ours, theirs = both(keys)
    assert ours == theirs


def test_saved_model_trains_on_after_loading(tmp_path):
    loop, exported = Loop(optimizers.Adam(gradient_accumulation_steps=2)).train(5), tf.Module()
    exported.table, exported.optimizer, exported.step = loop.table, loop.optimizer, loop.sparse_step
    tf.saved_model.save(exported, tmp_path)
    loaded = tf.saved_model.load(tmp_path)
    loop.sparse_step = loaded.step
    loop.train(5)
    expected = Loop(keras.optimizers.Adam(gradient_accumulation_steps=2)).train(10)
    assert_close([loaded.table.numpy()], [expected.table.numpy()])


@pytest.mark.one_case
@pytest.mark.parametrize("source", ["new", "golden"])
def test_model_resumes_with_our_optimizer_here_and_with_keras_without_gradquorum(source, uninterrupted, tmp_path):
    if source == "golden":
        unpack("portable", tmp_path)
    else:
        save_portable(tmp_path)
    for model in keras.saving.load_model(tmp_path / "model.keras"), unpickle(tmp_path / "model.pickle"):
        assert type(model.optimizer) is optimizers.Adam
    assert_close(finish(model), uninterrupted)

    np.savez(tmp_path / "batches.npz", *batches(10, seed=1))
    program = """if True:
        import sys; sys.modules["gradquorum"] = None
        import keras, numpy as np, pickle
        for i, model in enumerate([keras.saving.load_model("model.keras"), pickle.load(open("model.pickle", "rb"))]):
            assert type(model.optimizer) is keras.optimizers.Adam
            model.fit(*np.load("batches.npz").values(), batch_size=4, shuffle=False, verbose=0)
            np.savez(f"{i}.npz", *(one.numpy() for one in (*model.weights, *model.optimizer.variables)))
    """
    run_python("-c", program, cwd=tmp_path, preload=TENSORFLOW)
    for name in "0.npz", "1.npz":
        with np.load(tmp_path / name) as state:
            assert_close(list(state.values()), uninterrupted)


def test_pickles_of_release_0_9_resume(uninterrupted, tmp_path):
    unpack("pickles", tmp_path)
    model, optimizer, kind = unpickle(tmp_path / "all.pickle")
    assert [type(model.optimizer), type(optimizer), kind] == [optimizers.Adam, optimizers.SGD, optimizers.AdamW]
    assert_close(finish(model), uninterrupted)


@pytest.mark.parametrize("name", NAMES)
def test_config_keeps_our_class_and_keras_class_apart(name):
    for kind in both(lambda module: getattr(module, name)):
        assert type(keras.optimizers.deserialize(keras.optimizers.serialize(kind()))) is kind
        assert pickle.loads(pickle.dumps(kind)) is kind


def test_checkpoint_of_kept_tensorflow_variables_holds_keras_values(kernels, tmp_path):
    def run(module):
        loop = Loop(module.RMSprop())
        checkpoint = tf.train.Checkpoint(velocity=loop.optimizer.variables[-1].value)
        loop.train(60)
        path = checkpoint.write(tmp_path / "checkpoint")
        loop.train(9)
        checkpoint.read(path).assert_consumed()
        return [tf.train.load_variable(path, "velocity/.ATTRIBUTES/VARIABLE_VALUE"), *loop.train(9).state()]

    assert_close(*both(run))


@pytest.mark.one_case
@pytest.mark.parametrize("name", ["Adagrad", "AdamW"])
def test_export_archive_with_a_training_step_trains_on(name, kernels, tmp_path):
    loop, expected = both(lambda module: Loop(getattr(module, name)(0.1, gradient_accumulation_steps=2)).train(5))

    def step(ids, rows):
        loop.sparse_step.python_function(ids, rows)
        return loop.table.read_value()

    archive = keras.export.ExportArchive()
    archive.add_endpoint("step", step, [tf.TensorSpec([8], "int64"), tf.TensorSpec([8, 4])])
    archive.write_out(str(tmp_path))
    loaded, gradient = tf.saved_model.load(tmp_path), (np.arange(8), loop.rows(8))
    expected.sparse_step(*gradient)
    assert_close(values_of(loaded.step(*gradient)), values_of(expected.table))


def test_function_that_reads_a_slot_is_exported_with_the_optimizer(tmp_path):
    def run(module):
        loop, exported = Loop(module.Adam()), tf.Module()
        exported.table, exported.optimizer = loop.table, loop.optimizer
        exported.slot = loop.optimizer.variables[-1].value
        exported.read = tf.function(lambda: exported.slot + 0, [], autograph=False)
        loop.train(5)
        tf.saved_model.save(exported, tmp_path)
        loaded = tf.saved_model.load(tmp_path)
        return values_of(loaded.read())

    assert_close(*both(run))


def reloaded(exported, folder, **options):
    tf.saved_model.save(exported, folder, **options)
    return tf.saved_model.load(folder)


@pytest.mark.one_case
@pytest.mark.parametrize("jit_compile", [False, True])
@pytest.mark.parametrize("holds_keras_variables", [False, True])
@pytest.mark.parametrize("name", ["Adam", "RMSprop"])
def test_function_that_uses_slots_is_exported_without_the_optimizer(name, holds_keras_variables, jit_compile, tmp_path):
    def run(module):
        loop, exported = Loop(getattr(module, name)(gradient_accumulation_steps=2)), tf.Module()
        slots = [one for one in loop.optimizer.variables if one.shape]
        kept = [one.value for one in slots]
        exported.slots = slots if holds_keras_variables else kept
        exported.double = tf.function(
            lambda: [one.assign(2 * one) for one in kept], [], autograph=False, jit_compile=jit_compile
        )
        loop.train(5)
        first = reloaded(exported, tmp_path / "first")
        doubled = first.double()
        second = reloaded(first, tmp_path / "second")
        return values_of(*doubled, *second.double())

    assert_close(*both(run))


def test_signature_that_reads_a_slot_is_exported_after_its_optimizer_is_gone(tmp_path):
    def run(module):
        exported = tf.Module()
        exported.slot = Loop(module.Adam()).train(5).optimizer.variables[-1].value
        gc.collect()
        read = tf.function(lambda: {"slot": exported.slot + 0}, autograph=False).get_concrete_function()
        loaded = reloaded(exported, tmp_path, signatures=read)
        return values_of(loaded.signatures["serving_default"]()["slot"])

    assert_close(*both(run))


@pytest.mark.parametrize("steps", [None, 2])
def test_training_step_is_not_exported_with_slots_in_place_of_the_optimizer(steps, kernels, tmp_path):
    loop, exported = Loop(optimizers.Adam(gradient_accumulation_steps=steps)).train(1), tf.Module()
    exported.state = [loop.table, *loop.optimizer.variables]

    def step():
        return loop.train(1).table.read_value()

    exported.step = tf.function(step, [], autograph=False)
    with pytest.raises(AssertionError, match="untracked"):
        tf.saved_model.save(exported, tmp_path)


def test_export_of_a_slot_that_no_function_uses_holds_nothing_else(tmp_path):
    def run(module):
        loop = Loop(module.Adam()).train(5)
        tf.saved_model.save(tf.train.Checkpoint(slot=loop.optimizer.variables[-1].value), tmp_path)
        return tf.train.list_variables(tmp_path / "variables" / "variables")

    ours, theirs = both(run)
    assert ours == theirs


@pytest.mark.parametrize("dumps", [pickle.dumps, cloudpickle.dumps])
def test_pickled_slot_does_not_name_gradquorum(dumps):
    assert b"gradquorum" not in dumps(Loop(optimizers.Adam()).optimizer.variables[-1])


@pytest.mark.long
@pytest.mark.posix
def test_forked_child_saves_keras_values(uninterrupted, tmp_path):
    program = """if True:
        import os, signal
        from tests.keras.test_files import optimizers, trained
        from gradquorum.keras import dispatch
        dispatch.MIN_TABLE_SIZE = 1 << 16
        model = trained(optimizers)
        if os.fork() == 0:
            signal.alarm(60)
            model.save("model.keras")
            os._exit(0)
        assert os.wait()[1] == 0
    """
    run_python("-c", program, cwd=tmp_path, preload=TENSORFLOW)
    assert_close(finish(keras.saving.load_model(tmp_path / "model.keras")), uninterrupted)
