"""The module's names, and what importing it does."""

import importlib
import inspect

import pytest

from tests.interpreters import TENSORFLOW, run_python
from tests.keras.support import NAMES, keras, optimizers


def test_five_classes_are_subclasses_with_keras_signatures_and_configs():
    for name in NAMES:
        ours, theirs = getattr(optimizers, name), getattr(keras.optimizers, name)
        assert ours is not theirs
        assert issubclass(ours, theirs)
        assert inspect.signature(ours) == inspect.signature(theirs)
        assert ours(name="same").get_config() == theirs(name="same").get_config()
    assert issubclass(optimizers.AdamW, optimizers.Adam)


def test_all_other_names_are_keras_own():
    names = {name for name in dir(keras.optimizers) if not name.startswith("_")}
    assert set(optimizers.__all__) == names
    assert {name for name in names if getattr(optimizers, name) is not getattr(keras.optimizers, name)} == set(NAMES)
    assert importlib.import_module("gradquorum.keras.optimizers.schedules") is keras.optimizers.schedules


def test_import_changes_no_class_of_keras_and_leaves_out_the_accumulators():
    program = """if True:
        import sys, keras
        classes = {base for one in (keras.Variable, keras.Model, keras.optimizers.AdamW) for base in one.__mro__}
        before = [dict(vars(one)) for one in (*classes, keras.optimizers)]
        import gradquorum.keras
        assert before == [dict(vars(one)) for one in (*classes, keras.optimizers)]
        print([name for name in sys.modules if name.startswith(("gradquorum.tensorflow", "gradquorum._native"))])
    """
    assert run_python("-c", program, preload=TENSORFLOW).stdout == "[]\n"


@pytest.mark.long
@pytest.mark.parametrize("backend", ["torch", "jax"])
def test_another_backend_gets_keras_classes_and_loads_our_config(backend):
    pytest.importorskip(backend)
    program = f"""if True:
        import keras
        from gradquorum.keras import optimizers
        loaded = keras.saving.deserialize_keras_object({keras.saving.serialize_keras_object(optimizers.Adam(0.5))})
        print(optimizers.Adam is keras.optimizers.Adam, type(loaded) is type(optimizers.Adam()))
        print(float(loaded.learning_rate))
    """
    done = run_python("-c", program, variables={"KERAS_BACKEND": backend})
    assert done.stdout == "True True\n0.5\n"
    assert done.stderr.count(f"Keras's backend is {backend}") == 1
