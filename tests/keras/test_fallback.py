"""What we cannot do quickly, Keras does, and the log says once why."""

import functools
import inspect

import numpy as np
import pytest

from tests.interpreters import TENSORFLOW, run_python
from tests.keras.support import ROWS, Loop, assert_close, both, fit, keras, make_model, optimizers, state_of, tf


@pytest.mark.parametrize(
    ("name", "options", "words"),
    [
        ("SGD", {"momentum": 0.9, "nesterov": True}, "momentum=0.9"),
        ("RMSprop", {"momentum": 0.5}, "momentum=0.5"),
        ("RMSprop", {"centered": True}, "centered=True"),
        ("Adam", {"amsgrad": True}, "amsgrad=True"),
        ("Adam", {"beta_1": 0.0}, "beta_1=0.0"),
        ("Adam", {"beta_2": 0.5}, "never come to rest"),
        ("Adagrad", {"epsilon": 0.0}, "epsilon=0.0"),
    ],
)
def test_unsupported_option_gets_keras_update(name, options, words, reasons):
    assert_close(*both(lambda module: Loop(getattr(module, name)(**options)).train(3).state()), tolerance=0)
    [reason] = reasons()
    assert "'table:0'" in reason
    assert words in reason


def test_small_variable_gets_keras_update_silently(reasons):
    assert_close(*both(lambda module: Loop(module.Adam(), (1000, 4)).train(3).state()), tolerance=0)
    assert reasons() == []


def test_our_updates_start_at_the_size_that_the_manual_gives(monkeypatch):
    monkeypatch.undo()
    loops = [Loop(optimizers.SGD(), (size, 1)) for size in (262_143, 262_144)]
    assert [len(loop.optimizer._gradquorum.tables) for loop in loops] == [0, 1]


def test_half_precision_table_gets_keras_update(reasons):
    assert_close(*both(lambda module: Loop(module.SGD(), dtype="float16").train(3).state()), tolerance=0)
    assert "its dtype is float16" in reasons()[0]


def test_xla_gets_keras_update(reasons):
    assert_close(*both(lambda module: state_of(fit(make_model(module.Adam(), jit_compile=True), 3))))
    [reason] = reasons()
    assert "XLA" in reason


def test_distribution_strategy_gets_keras_update(reasons):
    def run(module):
        with tf.distribute.MirroredStrategy(["CPU:0"]).scope():
            model = make_model(module.Adam())
        return state_of(fit(model, 3))

    assert_close(*both(run))
    [reason] = reasons()
    assert "distribution strategy" in reason


@pytest.mark.parametrize("method", ["update_step", "assign_sub"])
def test_subclass_that_overrides_the_update_gets_keras_update(method, reasons):
    def run(module):
        class Halving(module.Adam):
            pass

        def update_step(self, gradient, variable, learning_rate):
            super(Halving, self).update_step(gradient, variable, learning_rate / 2)

        def assign_sub(self, variable, value):
            super(Halving, self).assign_sub(variable, value / 2)

        setattr(Halving, method, locals()[method])
        return Loop(Halving()).train(3).state()

    assert_close(*both(run), tolerance=0)
    assert f"overrides {method}" in reasons()[0]


def test_other_subclass_gets_our_update(only_our_updates):
    def run(module):
        class Custom(module.Adam):
            def __init__(self, rate):
                super().__init__(rate)
                self._tables = self._rule = self._update = None

        return Loop(Custom(0.1)).train(3).state()

    assert_close(*both(run))


def test_option_of_a_later_keras_gets_keras_update_unless_it_has_its_default(monkeypatch, reasons):
    from gradquorum.keras import support

    signature = inspect.signature(keras.optimizers.SGD.__init__)
    *known, rest = signature.parameters.values()
    new = inspect.Parameter("cautious", inspect.Parameter.KEYWORD_ONLY, default=False)
    monkeypatch.setattr(
        keras.optimizers.SGD.__init__, "__signature__", signature.replace(parameters=[*known, new, rest]), False
    )
    monkeypatch.setattr(support, "_defaults", support._defaults.__wrapped__)
    for is_cautious in False, True:
        optimizer = optimizers.SGD()
        optimizer.cautious = is_cautious
        Loop(optimizer).train(1)
        assert ["cautious=True" in reason for reason in reasons()] == [True] * is_cautious


def test_later_keras_that_merges_repeated_ids_gets_its_own_update(monkeypatch, reasons, new_self_check):
    update_step = keras.optimizers.Adam.update_step
    merging = lambda self, gradient, *rest: update_step(self, tf.convert_to_tensor(gradient), *rest)  # noqa: E731
    monkeypatch.setattr(keras.optimizers.Adam, "update_step", merging)
    assert_close(*both(lambda module: Loop(module.Adam()).train(3).state()), tolerance=0)
    assert f"Keras {keras.__version__} does not work as" in reasons()[0]


def test_later_keras_with_other_slots_gets_its_own_update(monkeypatch, reasons):
    monkeypatch.setattr(optimizers.Adam._gradquorum_rule, "moment_lists", ("_renamed", "_velocities"))
    ours, theirs = both(lambda module: Loop(module.Adam()).train(3).train_dense().state())
    np.testing.assert_equal(ours, theirs)
    assert "does not work as" in reasons()[0]


def test_no_name_of_an_optimizer_switches_the_self_check_on():
    for name in "self_check", "gradquorum_self_check":
        assert Loop(optimizers.Adam(name=name), (10, 4)).optimizer._gradquorum.tables == {}


@pytest.mark.parametrize(
    ("name", "slots"), [("Adam", "_momentums"), ("Adagrad", "_accumulators"), ("SGD", "_accumulated_gradients")]
)
def test_replaced_slot_is_used_as_in_keras(name, slots, kernels, reasons):
    def run(module):
        loop = Loop(getattr(module, name)(gradient_accumulation_steps=2 if name == "SGD" else None))
        loop.sparse_step = loop.sparse_step.python_function  # A trace would keep the old slot.
        loop.train(3)
        new = getattr(loop.optimizer, slots)[0] = keras.Variable(tf.fill(loop.table.shape, 1e-6))
        return [*loop.train(4).state(), new.numpy()]

    assert_close(*both(run))
    assert any("replaced" in reason for reason in reasons()) == (name != "Adagrad")


@pytest.mark.parametrize(
    ("name", "option", "is_traced"),
    [
        *(("AdamW", option, True) for option in ("weight_decay", "beta_1", "beta_2", "epsilon")),
        ("RMSprop", "rho", True),
        *(("SGD", option, False) for option in ("clipnorm", "global_clipnorm")),  # Keras cannot trace these.
    ],
)
def test_option_may_be_a_variable(name, option, is_traced):
    def run(module):
        value = tf.Variable(0.5)
        loop = Loop(getattr(module, name)(0.1, **{option: value}))
        if not is_traced:
            loop.sparse_step = loop.sparse_step.python_function
        loop.train(2)
        value.assign(0.25)
        return loop.train(2).state()

    assert_close(*both(run))


@pytest.mark.long
def test_table_on_a_second_device_gets_our_update():
    program = """if True:
        import tensorflow as tf
        [cpu] = tf.config.list_physical_devices("CPU")
        tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)
        from tests.keras.support import *
        from gradquorum.keras import dispatch
        dispatch.MIN_TABLE_SIZE = 1 << 16

        def run(module):
            with tf.device("CPU:1"):
                model = make_model(module.Adam())
            return fit(model, 5)

        ours, theirs = both(run)
        assert table_of(ours).state.is_lazy()
        assert_close(state_of(ours), state_of(theirs))
        with only_stock():
            assert_close(state_of(run(optimizers)), state_of(theirs))
    """
    run_python("-c", program, preload=TENSORFLOW)


def test_first_update_may_come_in_a_later_trace(new_self_check, only_our_updates, monkeypatch):
    monkeypatch.setattr("gradquorum.keras.weight_decay._MIN_SCRATCH_BYTES", 0)

    def run(module):
        loop = Loop(module.AdamW())

        @tf.function(autograph=False)
        def step(is_training):
            if is_training:
                loop.sparse_step.python_function(np.arange(8), np.ones((8, 4), "float32"))

        step(False)
        step(True)
        return loop.state()

    assert_close(*both(run))


@pytest.mark.one_case
@pytest.mark.parametrize("patched", [optimizers.AdamW, optimizers.Adam, optimizers.Adam.__bases__[0]])
def test_patch_of_our_class_can_freeze_a_table_with_a_regularizer(patched, kernels, reasons, monkeypatch):
    original = patched.update_step

    @functools.wraps(original)
    def update_step(self, gradient, variable, learning_rate):
        if variable.shape[0] != ROWS:
            original(self, gradient, variable, learning_rate)

    monkeypatch.setattr(patched, "update_step", update_step)
    optimizer = optimizers.AdamW(weight_decay=0) if patched is optimizers.AdamW else optimizers.Adam()
    model = make_model(optimizer, embeddings_regularizer="l2")
    before = model.weights[0].numpy()
    np.testing.assert_array_equal(fit(model, 2).weights[0].numpy(), before)
    assert "patched our update_step" in reasons()[0]


def test_patch_of_our_weight_decay_takes_effect(kernels, monkeypatch):
    monkeypatch.setattr(optimizers.SGD, "_apply_weight_decay", lambda *arguments: None)
    decayed = Loop(optimizers.SGD(weight_decay=0.5)).train(2)
    assert_close(decayed.state(), Loop(keras.optimizers.SGD()).train(2).state())


def test_method_that_was_assigned_back_is_no_patch(monkeypatch, reasons):
    original = optimizers.SGD.update_step
    monkeypatch.setattr(optimizers.SGD, "update_step", lambda *arguments: None)
    loop = Loop(optimizers.SGD())
    monkeypatch.setattr(optimizers.SGD, "update_step", original)
    loop.train(1)
    assert reasons() == []
