"""Ordinary Keras programs get Keras's results."""

import numpy as np
import pytest

from tests import manual
from tests.keras.support import (
    NAMES,
    ROWS,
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


@pytest.mark.parametrize("name", NAMES)
def test_fit_matches_keras(name, kernels):
    assert_close(*both(lambda module: state_of(fit(make_model(getattr(module, name)(0.01)), 50))))


def test_documented_import_replaces_keras_optimizers():
    found = []
    for code in manual.sides_of(manual.block("keras-import")):
        names = {"model": make_model()}
        exec(code, names)
        found.append(type(names["model"].optimizer))
    assert found == [keras.optimizers.Adam, optimizers.Adam]


@pytest.mark.one_case
@pytest.mark.parametrize(
    "options",
    [
        {"run_eagerly": True},
        {"steps_per_execution": 4},
        {"embeddings_regularizer": "l2"},
        {"embeddings_constraint": "unit_norm"},
    ],
    ids=lambda options: next(iter(options)),
)
def test_models_option_keeps_keras_result(options):
    assert_close(*both(lambda module: state_of(fit(make_model(module.Adam(), **options), 8))))


def test_mixed_precision_with_loss_scaling_matches_keras():
    def run(module):
        keras.config.set_dtype_policy("mixed_float16")
        try:
            model = make_model(module.Adam(gradient_accumulation_steps=2))
        finally:
            keras.config.set_dtype_policy("float32")
        assert isinstance(model.optimizer, keras.optimizers.LossScaleOptimizer)
        return state_of(fit(model, 12))

    assert_close(*both(run))


def test_callback_sees_current_weights_and_may_change_the_learning_rate():
    def run(module):
        model, seen = make_model(module.Adam(0.01)), []
        look = keras.callbacks.LambdaCallback(on_train_batch_end=lambda batch, logs: seen.extend(model.get_weights()))
        halve = keras.callbacks.LearningRateScheduler(lambda epoch, rate: rate / 2)
        fit(model, 4, epochs=2, callbacks=[look, halve])
        return seen

    assert_close(*both(run))


def test_update_inside_a_gradient_tape_matches_keras():
    def run(module):
        model, optimizer = make_model(), module.Adam(gradient_accumulation_steps=2)

        @tf.function
        def step(ids):
            with tf.GradientTape(persistent=True) as tape:
                loss = tf.reduce_sum(model(ids) ** 2)
                with tape.stop_recording():
                    gradients = tape.gradient(loss, model.trainable_weights)
                optimizer.apply_gradients(zip(gradients, model.trainable_weights, strict=True))

        for seed in range(4):
            step(batches(1, seed)[0])
        return values_of(*model.weights, *optimizer.variables)

    assert_close(*both(run))


@pytest.mark.one_case
@pytest.mark.parametrize("name", ["Adagrad", "Adam"])
def test_id_out_of_range_gives_keras_error_and_training_goes_on(name):
    def run(module):
        model = fit(make_model(getattr(module, name)(0.01)), 5)
        with pytest.raises(tf.errors.InvalidArgumentError, match=f"{ROWS} is not in"):
            model.train_on_batch(np.full((4, 3), ROWS, "int32"), np.zeros(4, "float32"))
        model.optimizer.iterations.assign(5)  # In Keras, the failed step may or may not have counted.
        return state_of(fit(model, 5, seed=1))

    assert_close(*both(run))


@pytest.mark.long
def test_id_out_of_range_at_the_end_of_a_round_drops_the_round_as_in_keras():
    def run(module):
        model = fit(make_model(module.Adam(0.01, gradient_accumulation_steps=3)), 5)
        with pytest.raises(tf.errors.InvalidArgumentError, match=f"{ROWS} is not in"):
            model.train_on_batch(np.full((4, 3), ROWS, "int32"), np.zeros(4, "float32"))
        return state_of(fit(model, 5, seed=1))

    assert_close(*both(run))


def test_self_check_takes_no_name_and_draws_no_random_number():
    from gradquorum.keras import self_check

    def run(module):
        self_check._passes.cache_clear()
        keras.backend.clear_session()
        fit(make_model(module.Adam()), 1)
        draws = [np.random.random(), float(tf.random.uniform([])), float(keras.random.uniform([]))]
        return module.Adam().name, keras.Variable(0.0).name, draws

    ours, theirs = both(run)
    assert ours == theirs
