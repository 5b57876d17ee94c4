"""Training resumes from each kind of file, which holds the slots as Keras would."""

import copy
import shutil
from pathlib import Path

import numpy as np
import pytest

from tests.interpreters import TENSORFLOW, run_python
from tests.keras.support import (
    WITHOUT_DEPRECATIONS,
    Loop,
    assert_close,
    both,
    fit,
    keras,
    make_model,
    optimizers,
    state_of,
    tf,
)

pytestmark = [WITHOUT_DEPRECATIONS, pytest.mark.usefixtures("only_our_updates")]

GOLDEN = Path(__file__).parents[1] / "released" / "formats" / "keras"
"""Files that `save` wrote for `trained(optimizers)`. They are never changed."""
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
    shutil.unpack_archive(GOLDEN / "files.tar.xz", tmp_path, filter="data")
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


def test_keras_file_loads_without_gradquorum_if_it_is_not_compiled(tmp_path):
    model = trained(optimizers)
    model.save(tmp_path / "model.keras")
    program = """if True:
        import sys; sys.modules["gradquorum"] = None
        import keras
        print(keras.saving.load_model("model.keras", compile=False).get_weights()[0].sum())
    """
    output = run_python("-c", program, cwd=tmp_path, preload=TENSORFLOW).stdout
    assert output == f"{model.get_weights()[0].sum()!s}\n"
