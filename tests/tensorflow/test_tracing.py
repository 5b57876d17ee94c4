"""A function that uses an accumulator keeps program order, rejects XLA, and warns when it is exported."""

import time

import pytest

XLA_ADVICE = "jit_compile=True.*Compile only the gradient"


def test_jit_compile_is_rejected_with_advice(tf, kind):
    acc = kind.make()
    traced = tf.function(acc.num_accumulated)
    traced()
    for use in (
        lambda: kind.apply(acc, 1),
        lambda: kind.take(acc, 1),
        lambda: acc.set_global_step(1),
        lambda: tf.cond(tf.random.uniform([]) < 2, acc.num_accumulated, lambda: 0),
        lambda: traced() + 1,
    ):
        with pytest.raises(tf.errors.InvalidArgumentError, match=XLA_ADVICE):
            tf.function(use, jit_compile=True, autograph=False)()
    assert kind.drain(acc) == (0, 0, None)


def test_name_is_escaped_in_errors_and_warnings(tf, gqtf, tmp_path):
    acc, escaped = gqtf.ConditionalAccumulator(tf.float32, (), name="\x1b[31mred"), r"^'\\x1b\[31mred': "
    with pytest.raises(tf.errors.InvalidArgumentError, match=escaped):
        tf.function(lambda: acc.apply_grad(1.0), jit_compile=True, autograph=False)()
    module = tf.Module()
    module.count = tf.function(lambda: acc.num_accumulated(name="count"), input_signature=[], autograph=False)
    with pytest.warns(UserWarning, match=escaped):
        tf.saved_model.save(module, str(tmp_path))
    acc.set_global_step(500)
    acc.apply_grad(1.0, 500)
    with pytest.warns(UserWarning, match=escaped):
        for _ in range(16):
            acc.apply_grad(1.0, 300)


def test_gradient_alone_can_be_compiled(tf, gqtf):
    acc = gqtf.ConditionalAccumulator(tf.float32)
    gradient = tf.function(tf.square, jit_compile=True)

    @tf.function
    def step(value):
        acc.apply_grad(gradient(value))
        return acc.take_grad(1)

    assert step(tf.constant(3.0)) == 9


@pytest.mark.parametrize("form", ["attribute", "signature", "nested"])
def test_exporting_a_function_that_uses_an_accumulator_warns(tf, kind, tmp_path, form):
    acc, module, signatures = kind.make(name="mine"), tf.Module(), None

    @tf.function(input_signature=[tf.TensorSpec([], tf.bool)])
    def step(flag):
        if flag:
            kind.apply(acc, 1)
        return flag

    concrete = step.get_concrete_function()
    if form == "attribute":
        module.step = step
    elif form == "signature":
        signatures = concrete
    else:
        module.outer = tf.function(lambda: concrete(tf.constant(True)), autograph=False).get_concrete_function()
    with pytest.warns(UserWarning, match="mine: the SavedModel .* will fail in any other process"):
        tf.saved_model.save(module, str(tmp_path), signatures)


def test_exported_model_that_only_holds_an_accumulator_does_not_need_gradquorum(tf, kind, tmp_path):
    module = tf.Module()
    module.acc, module.weight = kind.make(), tf.Variable(2.0)
    module.serve = tf.function(lambda: module.weight + 1, input_signature=[], autograph=False)
    tf.function(lambda: kind.apply(module.acc, 1), autograph=False)()
    tf.saved_model.save(module, str(tmp_path))
    stored = (tmp_path / "saved_model.pb").read_bytes()
    assert b"PyFunc" not in stored
    assert b"gradquorum" not in stored
    assert tf.saved_model.load(str(tmp_path)).serve() == 3


@pytest.mark.parametrize("form", ["cond", "case", "loop", "function", "traced function in a cond"])
def test_operations_keep_program_order_around_control_flow_that_uses_a_variable(tf, kind, form):
    acc, mean = kind.make(), tf.Variable(0.0)

    def update():
        return mean.assign(kind.take(acc, 1))

    inner = tf.function(update, autograph=False).get_concrete_function()
    forms = {
        "cond": lambda zero: tf.cond(zero == 0, update, lambda: 0.0),
        "case": lambda zero: tf.switch_case(zero, [update, lambda: 0.0]),
        "loop": lambda zero: tf.while_loop(lambda last: last == 0, lambda last: [update()], [0.0]),
        "function": lambda zero: inner(),
        "traced function in a cond": lambda zero: tf.cond(zero == 0, lambda: inner() + 0, lambda: 0.0),
    }

    @tf.function(autograph=False)
    def step(zero):
        tf.numpy_function(lambda: time.sleep(0.05), [], [])  # This delays only the operations that are ordered.
        kind.apply(acc, 4)
        forms[form](zero)
        kind.apply(acc, 100)

    kind.apply(acc, 2)
    step(tf.constant(0))
    assert (mean.numpy(), kind.drain(acc)) == (3, (1, 1, 100))


def test_operations_keep_program_order_around_loops_over_a_dataset(tf, gqtf):
    acc, weight, batches = gqtf.ConditionalAccumulator(tf.float32), tf.Variable(1.0), tf.data.Dataset.range(3)

    @tf.function
    def count_after_each_loop():
        for _ in batches:
            acc.apply_grad(weight)
        count = acc.num_accumulated()
        for batch in batches:
            acc.apply_grad(weight)
            if batch == 1:
                break
        return tf.stack([count, acc.num_accumulated()])

    assert count_after_each_loop().numpy().tolist() == [3, 5]
