"""The report and the log say which update a table gets, and why."""

import dataclasses

import pytest

import gradquorum as gq
from tests.interpreters import run_python
from tests.keras.support import ROWS, WIDTH, Loop, fit, keras, make_model, optimizers, tf

explain = gq.keras.explain


@pytest.fixture
def lines(caplog):
    return lambda: [record.getMessage() for record in caplog.records if record.name == "gradquorum"]


def test_fast_table_is_reported_with_its_kernels_and_not_logged(kernels, lines):
    model = make_model(optimizers.LossScaleOptimizer(optimizers.Adam()))
    assert "has not made a step" in str(explain(model))
    head, table, *rest = str(explain(fit(model, 1))).splitlines()
    assert head == "gradquorum: 1 large table in Keras"
    assert f"table/embeddings   16,384 x 4   sparse updates on {kernels} " in table
    assert rest == ["  stock operations ran, because a test has switched them off"] * (kernels == "stock")
    assert explain(model.optimizer) == explain(model)
    assert lines() == []


def test_step_that_was_not_swapped_is_reported_as_stock(native):
    tf.config.optimizer.set_experimental_options({"disable_meta_optimizer": True})
    try:
        [table] = explain(Loop(optimizers.SGD()).train(1).optimizer).tables
    finally:
        tf.config.optimizer.set_experimental_options({"disable_meta_optimizer": False})
    assert "has not swapped" in table.stock_reason


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("options", "model_options", "update", "words"),
    [
        ({}, {"embeddings_regularizer": "l2"}, "fused updates with an L2 penalty", []),
        ({}, {"embeddings_regularizer": "l1"}, "fused full updates", ["regularizer"]),
        ({}, {"embeddings_regularizer": "l2", "run_eagerly": True}, "fused full updates", ["eager step"]),
        ({"amsgrad": True}, {"embeddings_regularizer": "l2"}, "left to Keras", ["amsgrad", "regularizer"]),
        ({}, {"embeddings_regularizer": "l2", "jit_compile": True}, "left to Keras", ["XLA", "regularizer"]),
    ],
)
def test_slow_table_is_logged_once_with_its_cause(options, model_options, update, words, lines):
    [table] = explain(fit(make_model(optimizers.Adam(**options), **model_options), 2)).tables
    assert table.update == update
    assert all(word in table.reason for word in words)
    assert [table.reason in line for line in lines()] == [True] * bool(words)


@pytest.mark.parametrize("is_looked_up", [True, False])
def test_kernel_is_a_table_only_if_rows_are_looked_up_in_it(is_looked_up, lines):
    loop = Loop(optimizers.Adagrad(), (WIDTH, ROWS))

    def gradient_of():
        with tf.GradientTape() as tape:
            loss = tf.gather(tf.transpose(loop.table), [1]) if is_looked_up else tf.ones([2, WIDTH]) @ loop.table
        return tape.gradient(loss, loop.table)

    loop.traced(gradient_of)()
    assert ["transposed" in line for line in lines()] == [True] * is_looked_up
    assert len(explain(loop.optimizer).tables) == is_looked_up


@pytest.mark.parametrize(
    ("kind", "words"),
    [
        (keras.optimizers.Adam, "use gradquorum.keras.optimizers.Adam,"),
        (keras.optimizers.Lion, "Lion is not supported"),
        (type("Mine", (keras.optimizers.AdamW,), {}), "derive it from gradquorum.keras.optimizers.AdamW"),
    ],
)
def test_other_optimizer_gets_advice_and_names_stay_text(kind, words):
    model = keras.Sequential([keras.layers.Embedding(1 << 18, 1)])
    model.build([None])
    model.compile(kind())
    [table] = explain(model).tables
    assert (table.shape, table.update) == ((1 << 18, 1), "left to Keras")
    assert words in table.reason
    text = str(gq.keras.Explanation((dataclasses.replace(table, name="a\n\x1b[2J"),)))
    assert [line.isprintable() for line in text.split("\n")] == [True, True]


def test_cause_is_logged_once_although_keras_then_makes_the_gradient_dense(lines, needs_our_step):
    Loop(optimizers.SGD(momentum=0.9, global_clipnorm=1.0)).train(1)
    assert ["momentum" in line for line in lines()] == [True]


def test_model_without_an_optimizer_is_rejected():
    with pytest.raises(gq.InvalidArgumentError, match="expected a compiled model or an optimizer"):
        explain(make_model())


@pytest.mark.long
def test_automatic_xla_and_legacy_keras_are_named():
    program = """if True:
        import os, keras
        os.environ["TF_USE_LEGACY_KERAS"] = "1"
        from tests.keras.support import *
        assert_close(*both(lambda module: Loop(module.Adam(), (1 << 18, 1)).train(3).state()))
    """
    log = run_python("-c", program, variables={"TF_XLA_FLAGS": "--tf_xla_auto_jit=2 --tf_xla_cpu_global_jit"}).stderr
    assert (log.count("automatic XLA"), log.count("they need Keras 3")) == (1, 1)


def test_doctor_names_keras_its_backend_and_the_kernels(kernels):
    from gradquorum.cli.doctor import _check_keras

    assert _check_keras().startswith(f"keras {keras.__version__} on tensorflow; self-check passed; {kernels} ")


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("optimizer", "model_options", "passes"),
    [
        (optimizers.Adam, {}, ()),
        (optimizers.Adam, {"embeddings_constraint": "unit_norm"}, ("its constraint",)),
        (lambda: optimizers.AdamW(use_ema=True), {}, ("weight decay", "use_ema")),
        (lambda: optimizers.LossScaleOptimizer(optimizers.SGD()), {"steps_per_execution": 2}, ("loss scaling",)),
    ],
)
def test_report_names_each_pass_over_the_table(optimizer, model_options, passes, needs_our_step):
    [table] = explain(fit(make_model(optimizer(), **model_options), 2)).tables
    assert table.extra_passes == passes
    assert all(f"for {one}" in str(table) for one in passes)


def test_table_that_is_excluded_from_weight_decay_has_no_pass_for_it(needs_our_step):
    optimizer = optimizers.AdamW()
    optimizer.exclude_from_weight_decay(var_names=["embeddings"])
    [table] = explain(fit(make_model(optimizer), 1)).tables
    assert table.extra_passes == ()


@pytest.mark.parametrize("is_traced", [True, False])
def test_table_in_a_sparse_product_is_reported(is_traced, kernels):
    loop = Loop(optimizers.Adam())

    def gradient_of():
        with tf.GradientTape() as tape:
            loss = tf.sparse.sparse_dense_matmul(tf.SparseTensor([[0, 7]], [1.0], [1, ROWS]), loop.table)
        return tape.gradient(loss, loop.table)

    step = loop.traced(gradient_of)
    step() if is_traced else step.python_function()
    [table] = explain(loop.optimizer).tables
    assert table.update == "fused full updates"
    assert ("sparse_dense_matmul" in str(table)) == is_traced


def test_large_kernel_beside_a_table_is_not_reported():
    model = make_model()
    model.add(keras.layers.Dense(1 << 16))
    model.compile(optimizers.Adam(), lambda labels, outputs: keras.ops.sum(outputs))
    assert [table.shape for table in explain(fit(model, 1)).tables] == [(ROWS, WIDTH)]


def test_report_without_a_subject_covers_the_process(monkeypatch):
    monkeypatch.setattr("gradquorum.keras.report._logs", {})
    monkeypatch.setattr("gradquorum.keras.report.optimizer_classes", set())
    assert "call enable() before" in str(explain())
    loops = [Loop(optimizers.SGD(), (ROWS, width)).train(1) for width in (4, 5)]
    assert explain().tables == explain(loops[0].optimizer).tables + explain(loops[1].optimizer).tables
    assert len(explain().tables) == 2
