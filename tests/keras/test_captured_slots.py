"""A slot becomes a plain variable if a traced function captures its `tf.Variable`, and only then."""

import gc

import numpy as np
import pytest

from tests.keras.support import (
    ROWS,
    Loop,
    assert_close,
    both,
    fit,
    keras,
    make_model,
    optimizers,
    table_of,
    tf,
    traced,
    values_of,
)

pytestmark = pytest.mark.usefixtures("only_our_updates")


def frozen(module, folder):
    from tensorflow.python.framework.convert_to_constants import convert_variables_to_constants_v2

    return convert_variables_to_constants_v2(module.read.get_concrete_function())()


def compiled_later(module, folder):
    return traced(lambda: list(module.read()), jit_compile=True)()


def loaded_without_its_root(module, folder):
    tf.saved_model.save(tf.train.Checkpoint(part=module), folder)
    part = tf.saved_model.load(folder).part
    gc.collect()
    return part.read()


def restored_strictly(module, folder):
    tf.saved_model.save(module, folder)
    tf.train.Checkpoint(module).read(str(folder / "variables" / "variables")).assert_consumed()
    return module.read()


@pytest.mark.one_case
@pytest.mark.parametrize("use", [frozen, compiled_later, loaded_without_its_root, restored_strictly])
def test_function_needs_only_the_slots_that_it_captures(use, tmp_path):
    def run(module):
        loop, holder = Loop(module.Adam(gradient_accumulation_steps=2)).train(4), tf.Module()
        holder.slots = [one.value for one in loop.optimizer.variables if one.shape]
        holder.read = traced(lambda: [2 * one for one in holder.slots])
        before = holder.read()
        loop.train(5)
        return values_of(*before, *use(holder, tmp_path))

    assert_close(*both(run))


@pytest.mark.parametrize(("name", "place"), [("RMSprop", -1), ("Adam", -1), ("Adam", -2), ("Adam", -3)])
def test_step_that_was_traced_earlier_respects_reads_and_writes(name, place, kernels):
    def run(module):
        loop = Loop(getattr(module, name)(epsilon=0.01, gradient_accumulation_steps=2)).train(4)
        slot = loop.optimizer.variables[place].value
        add_to_row = traced(lambda row: slot.scatter_nd_add([[row, 0]], [0.1]) + 0)
        results = []
        for row in tf.range(100, 500, 100):
            results.append(add_to_row(row))
            loop.train(3)
        return values_of(*results) + loop.state()

    assert_close(*both(run))


def test_write_after_a_failed_step_counts(kernels):
    ours, theirs = both(lambda module: Loop(module.Adam(epsilon=0.01)).train(1))
    traced(ours.optimizer.variables[-2].value.read_value)()
    with pytest.raises(tf.errors.InvalidArgumentError, match="is not in"):
        ours.sparse_step(np.full(8, ROWS), np.ones((8, 4), "float32"))
    for loop in ours, theirs:
        loop.optimizer.iterations.assign(1)  # As in Keras, a failed step may have counted.
        loop.optimizer.variables[-2].value.scatter_nd_add([[100, 0]], [0.1])
    assert_close(ours.train(1).state(), theirs.train(1).state())


def test_slot_can_be_the_argument_of_a_trace_for_another_variable():
    def run(module):
        loop = Loop(module.RMSprop()).train(1)
        slot = loop.optimizer.variables[-1].value

        @traced
        def train_and_read(variable):
            # TensorFlow cannot know that the steps write the argument, so it would not wait for them.
            with tf.control_dependencies([loop.train(2).table.read_value()]):
                return variable + 0

        train_and_read(tf.Variable(slot.numpy(), trainable=slot.trainable))
        return values_of(train_and_read(slot))

    assert_close(*both(run))


@pytest.mark.parametrize("name", ["RMSprop", "Adam"])
def test_checkpoint_from_before_a_slot_became_plain_resumes(name, kernels, tmp_path):
    def run(module):
        loop = Loop(getattr(module, name)(epsilon=0.01)).train(5)
        checkpoint = tf.train.Checkpoint(optimizer=loop.optimizer, table=loop.table)
        path = checkpoint.save(tmp_path / "checkpoint")
        read = traced(loop.train(3).optimizer.variables[-1].value.read_value)
        read()
        checkpoint.restore(path).assert_consumed()
        loop.train(2)
        return values_of(read()) + loop.state()

    assert_close(*both(run))


@pytest.mark.one_case
def test_penalty_of_zero_leaves_the_slot_settled(kernels):
    def run(module):
        model = fit(make_model(module.Adam(), embeddings_regularizer=keras.regularizers.L2(0.0)), 2)
        read = traced(model.optimizer.variables[2].value.read_value)
        before = read()
        fit(model, 3)
        return values_of(before, read())

    assert_close(*both(run))


def test_log_and_report_say_once_why_steps_are_slower(caplog):
    from gradquorum.keras import explain

    model = fit(make_model(optimizers.Adam()), 1)
    slots = [one.value for one in model.optimizer.variables]
    traced(lambda: slots)()
    [table] = explain(model).tables
    assert "uses a slot's tf.Variable" in table.reason
    assert caplog.text.count(table.reason) == 1


def test_slot_stays_lazy_under_all_other_uses(caplog, tmp_path):
    model = fit(make_model(optimizers.RMSprop(), steps_per_execution=2), 2)
    slot = model.optimizer.variables[2]

    def read_in_a_branch(condition):
        variable = slot.value
        return tf.cond(condition, variable.read_value, lambda: 2 * variable)

    traced(read_in_a_branch)(tf.constant(True))
    traced(lambda: slot.assign(np.ones(slot.shape, "float32")))()
    traced(lambda variable: 2 * variable)(slot)
    traced(lambda: tf.train.Checkpoint(slot=slot).write(str(tmp_path / "checkpoint")))()
    tf.saved_model.save(tf.train.Checkpoint(optimizer=model.optimizer, slot=slot.value), tmp_path / "export")
    assert table_of(fit(model, 2)).state.scale.read() < 1
    assert "more slowly" not in caplog.text


def test_slot_stays_lazy_under_asynchronous_checkpoints(caplog, tmp_path):
    def run(module):
        loop = Loop(module.RMSprop())
        checkpoint = tf.train.Checkpoint(slot=loop.optimizer.variables[-1].value)
        for _ in range(3):
            loop.train(3)
            checkpoint.write(str(tmp_path / "checkpoint"), tf.train.CheckpointOptions(enable_async=True))
        checkpoint.sync()
        return [tf.train.load_variable(str(tmp_path / "checkpoint"), "slot/.ATTRIBUTES/VARIABLE_VALUE")]

    assert_close(*both(run))
    assert "more slowly" not in caplog.text
