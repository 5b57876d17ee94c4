"""An L2 penalty is applied without its dense gradient, and whatever only looks like one is not."""

import numpy as np
import pytest

from tests import manual
from tests.keras.support import (
    ROWS,
    WIDTH,
    Loop,
    address_of,
    assert_close,
    batches,
    both,
    fit,
    keras,
    make_model,
    optimizers,
    state_of,
    table_of,
    tf,
)

pytestmark = pytest.mark.usefixtures("only_our_updates")

RULES = pytest.mark.parametrize("name", ["Adagrad", "Adam"])
L2 = keras.regularizers.L2(0.3)


class Program(Loop):
    """A loop whose gradient comes from a loss with a penalty. `between` runs between the gradient and its use."""

    def __init__(self, optimizer, penalty=L2, between=lambda program, gradient: None, **options):
        super().__init__(optimizer, **options)
        self.other, self.second = tf.Variable(2 * self.table), keras.optimizers.SGD(0.5)
        self.second.build([self.table])
        self.source = self.table

        def gradient_of(ids, rows):
            with tf.GradientTape() as tape:
                loss = tf.reduce_sum(tf.gather(self.source, ids) * rows) + penalty(self.source)
            gradient = tape.gradient(loss, self.source)
            between(self, gradient)
            return gradient

        self.sparse_step = self.traced(gradient_of)


def builds_dense_gradient(function, *arguments):
    """Return whether an operation with an effect depends on a sum of whole tables."""
    graph = function.get_concrete_function(*arguments).graph
    pending, needed = list(graph.control_outputs), set()
    while pending:
        if (operation := pending.pop()) not in needed:
            needed.add(operation)
            pending += [*operation.control_inputs, *(one.op for one in operation.inputs)]
    return any(one.type == "AddN" and one.outputs[0].shape == [ROWS, WIDTH] for one in needed)


def is_dense(program):
    return builds_dense_gradient(program.sparse_step, np.arange(8), program.rows(8))


def halve(program, gradient=None):
    program.table.assign(program.table / 2)


def halve_in_python(program, gradient):
    tf.py_function(lambda gradient: halve(program), [gradient], [])


def nested(action):
    return lambda program, gradient: tf.function(lambda: action(program, gradient), autograph=False)()


@pytest.mark.parametrize(
    ("options", "program"),
    [
        pytest.param({"weight_decay": 5.0}, {}, id="weight decay"),
        pytest.param({}, {"between": lambda one, gradient: one.second.apply([gradient])}, id="second optimizer"),
        pytest.param({}, {"between": halve}, id="write"),
        pytest.param({}, {"between": nested(halve)}, id="nested write"),
        pytest.param({"clipnorm": 0.1}, {}, id="clipping"),
        # Larger steps put some weights so close to 0 that rounding decides the sign of their gradient.
        pytest.param({"learning_rate": 1e-5}, {"penalty": keras.regularizers.L1L2(0.1, 0.1)}, id="L1"),
        pytest.param({}, {"penalty": lambda table: L2(table - 1)}, id="other center"),
        pytest.param({}, {"penalty": lambda table: L2(table * [1, 2, 3, 4])}, id="factor per column"),
        pytest.param({}, {"penalty": lambda table: tf.reduce_sum(table * table * table)}, id="cube"),
    ],
)
def test_look_alike_stays_dense(options, program):
    options = {"learning_rate": 0.01} | options
    ours, theirs = both(lambda module: Program(module.Adam(**options), **program).train(3))
    assert is_dense(ours)
    assert_close(ours.state(), theirs.state())


def test_gradient_of_another_variable_stays_dense():
    def run(module):
        program = Program(module.Adam(0.01))
        program.source = program.other
        return program.train(3).state()

    assert_close(*both(run))


@pytest.mark.parametrize("between", [halve_in_python, nested(nested(halve_in_python))])
def test_gradient_stays_dense_if_python_could_write_to_the_table(between):
    assert is_dense(Program(optimizers.Adam(), between=between))


def test_gradient_stays_dense_if_an_argument_could_be_the_table():
    program = Program(optimizers.Adam())

    def step(variable):
        variable.assign(variable / 2)
        program.sparse_step.python_function(np.arange(8), program.rows(8))

    assert builds_dense_gradient(tf.function(step, autograph=False), program.other)


@RULES
@pytest.mark.parametrize(
    "penalty",
    [
        pytest.param(keras.regularizers.L1L2(l2=0.3), id="L1L2"),
        pytest.param(keras.regularizers.L2(0.0), id="zero"),
        pytest.param(
            lambda table: L2(table) + tf.nn.l2_loss(table) + L2(keras.ops.take(table, [[1]], 0)), id="several"
        ),
    ],
)
def test_penalty_matches_keras_without_a_dense_gradient(name, penalty, kernels):
    ours, theirs = both(lambda module: Program(getattr(module, name)(1e-4), penalty).train(10))
    assert [is_dense(ours), is_dense(theirs)] == [False, True]
    assert table_of(ours).num_native_updates() == 10 * (kernels == "native")
    assert_close(ours.state(), theirs.state())


@pytest.mark.one_case
@RULES
def test_regularized_model_reports_keras_loss_and_its_table_is_not_copied(name, native):
    ours, theirs = both(lambda module: fit(make_model(getattr(module, name)(), embeddings_regularizer="l2"), 5))
    assert ours.history.history["loss"] == pytest.approx(theirs.history.history["loss"], rel=1e-5)
    assert_close(state_of(ours), state_of(theirs))
    assert not builds_dense_gradient(tf.function(ours.train_step, autograph=False), batches(1))
    address = address_of(table_of(ours).weights)
    for _ in range(30):
        ours.train_on_batch(*batches(1))
        assert address_of(table_of(ours).weights) == address


@RULES
def test_factor_of_zero_visits_no_other_row(name, kernels):
    program = Program(getattr(optimizers, name)(), keras.regularizers.L2(0.0))
    program.table[5].assign([np.inf] * WIDTH)  # A visit would multiply this by the factor.
    assert np.isinf(program.train(3).table[5]).all()


@pytest.mark.long
@RULES
def test_rows_that_decay_to_zero_never_hold_slow_subnormal_numbers(name, native):
    program = Program(getattr(optimizers, name)(0.01))
    for _ in range(50):
        for values in program.train(100).state():
            assert not np.any((values != 0) & (np.abs(values) < np.finfo("float32").tiny))
    assert np.any(np.abs(program.table) < 1e-30)


def test_manuals_penalty_on_a_batch_keeps_the_gradient_sparse():
    is_sparse = []
    for code in manual.sides_of(manual.block("keras-batch-penalty")):
        exec(code, names := {"keras": keras})
        with tf.GradientTape() as tape:
            names["table"](np.arange(3))
            [loss] = names["table"].losses
        is_sparse += [isinstance(one, tf.IndexedSlices) for one in tape.gradient(loss, names["table"].weights)]
    assert is_sparse == [False, True]
