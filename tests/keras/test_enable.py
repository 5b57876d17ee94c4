"""`enable` and `gradquorum run --keras` speed up unmodified programs, and leave no trace in their files."""

import pickle

import numpy as np
import pytest

import gradquorum as gq
from tests.interpreters import run_python
from tests.keras.support import NAMES, Loop, assert_close, fit, keras, make_model, optimizers, state_of


@pytest.fixture
def enabled():
    gq.keras.enable()
    yield
    gq.keras.disable()


@pytest.mark.parametrize("name", NAMES)
def test_class_string_and_config_give_our_optimizer_until_disabled(name, enabled):
    theirs, get = getattr(keras.optimizers, name), keras.optimizers.get

    def create():
        return [theirs(0.5), get(name.lower()), get(keras.optimizers.serialize(theirs()))]

    assert all(isinstance(one, getattr(optimizers, name)) for one in create())
    gq.keras.disable()
    assert list(map(type, create())) == [theirs] * 3


def test_block_restores_the_previous_state():
    def is_enabled():
        return isinstance(keras.optimizers.SGD(), optimizers.SGD)

    with gq.keras.enable():
        with gq.keras.enable():
            assert is_enabled()
        assert is_enabled()
    assert not is_enabled()


def test_subclass_and_other_optimizer_stay_as_they_are(enabled):
    for kind in type("Mine", (keras.optimizers.Adam,), {}), keras.optimizers.Lion, optimizers.Adam:
        assert type(kind(0.5)) is kind


def test_class_can_be_derived_from_and_assigned(enabled):
    optimizer = keras.optimizers.Adam()
    optimizer.__class__ = type("Mine", (optimizer.__class__,), {})
    assert keras.optimizers.serialize(optimizer)["class_name"] == "Mine"


def test_patch_of_keras_class_takes_effect(enabled, reasons, monkeypatch):
    Loop(keras.optimizers.SGD()).train(1)  # The self-check has passed before the patch.
    monkeypatch.setattr(keras.optimizers.SGD, "update_step", lambda *arguments: None)
    loop = Loop(keras.optimizers.SGD())
    np.testing.assert_equal(loop.table.numpy(), loop.train(1).table.numpy())
    assert "patched Keras's update_step" in reasons()[0]


def test_self_check_still_compares_with_keras(enabled, new_self_check, reasons, monkeypatch):
    monkeypatch.setattr(keras.optimizers.SGD, "update_step", lambda *arguments: None)
    Loop(keras.optimizers.SGD()).train(1)
    assert "does not work as" in reasons()[0]


def test_files_do_not_name_gradquorum_and_resume_either_way(enabled, only_our_updates, tmp_path):
    model = fit(make_model("adam"), 3)
    for name in "model.keras", "model.h5":
        model.save(tmp_path / name)
        assert b"gradquorum" not in (tmp_path / name).read_bytes()
    pickled = [model, model.optimizer] if hasattr(keras.Optimizer, "_unpickle_model") else [model]
    assert b"gradquorum" not in pickle.dumps(pickled)
    ours = keras.saving.load_model(tmp_path / "model.keras")
    gq.keras.disable()
    theirs = keras.saving.load_model(tmp_path / "model.keras")
    assert [isinstance(one.optimizer, optimizers.Adam) for one in (ours, theirs)] == [True, False]
    assert_close(state_of(fit(ours, 3)), state_of(fit(theirs, 3)))


PROGRAM = """
import multiprocessing, sys
assert not {{"keras", "tensorflow", "torch"}} & set(sys.modules)

def train():
    {imports}
    import keras, numpy as np
    model = keras.Sequential([keras.layers.Embedding(1 << 18, 1)])
    model.compile({optimizer}, "mse")
    model.train_on_batch(np.arange(2), np.ones((2, 1)))
    model.save("model.keras")

if __name__ == "__main__":
    child = multiprocessing.get_context("spawn").Process(target=train)
    child.start()
    child.join()
    sys.exit(child.exitcode)
"""
FAST = "262,144 x 1   sparse updates on"


@pytest.mark.long
@pytest.mark.parametrize(
    ("flags", "imports", "optimizer", "words"),
    [
        (["--keras"], "import tensorflow", "'adam'", FAST),
        (["--keras"], "from gradquorum.keras import optimizers", "'sgd'", FAST),
        (["--keras"], "pass", "'lion'", "no table was sped up, because the optimizer Lion is not supported"),
        ([], "from gradquorum.keras import optimizers", "optimizers.SGD()", FAST),
        ([], "pass", "'sgd'", "use: gradquorum run --keras PROGRAM (the flag goes before"),
    ],
)
def test_command_reports_once_on_a_child_process(flags, imports, optimizer, words, tmp_path):
    (tmp_path / "train.py").write_text(PROGRAM.format(imports=imports, optimizer=optimizer))
    log = run_python("-m", "gradquorum", "run", *flags, "train.py", cwd=tmp_path).stderr
    assert words in log
    assert log.count("is not supported") == words.count("is not supported")
    assert log.count("gradquorum:") == 1
