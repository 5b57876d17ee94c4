"""No way to a slot's storage shows other values than Keras's, and ordinary programs keep their slots lazy."""

import numpy as np
import pytest

from tests.keras.support import (
    ROWS,
    WIDTH,
    Loop,
    assert_close,
    batches,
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

BATCH = np.arange(8), np.ones((8, WIDTH), "float32")
SPECS = [tf.TensorSpec([8], "int64"), tf.TensorSpec([8, WIDTH])]


def read(handle):
    return tf.raw_ops.ReadVariableOp(resource=handle, dtype=tf.float32)


def step_in_trace(loop):
    loop.sparse_step.python_function(*BATCH)


@pytest.mark.parametrize(("name", "place"), [("RMSprop", -1), ("Adam", -1), ("Adam", -2), ("Adam", -3)])
def test_kept_handle_reads_and_writes_as_in_keras(name, place, kernels, needs_our_step):
    def run(module):
        loop = Loop(getattr(module, name)(epsilon=0.01, gradient_accumulation_steps=2)).train(4)
        handle, results = loop.optimizer.variables[place].handle, []
        for row in 100, 200:
            loop.train(5)
            results += values_of(read(handle))
            tf.raw_ops.ResourceScatterAdd(resource=handle, indices=[row], updates=0.1)
        return results + loop.train(4).state()

    assert_close(*both(run))


def test_report_says_that_a_handle_was_taken(caplog):
    from gradquorum.keras import explain

    model = fit(make_model(optimizers.Adam()), 1)
    assert model.optimizer.variables[3].handle is not None
    [table] = explain(model).tables
    assert "took its handle" in table.reason
    assert caplog.text.count(table.reason) == 1
    assert table_of(fit(model, 2)).state.first.scale.read() < 1  # The other moment stays lazy.


@pytest.mark.parametrize("source", [lambda slot: slot, lambda slot: slot.value.assign(2 * slot)])
def test_handle_that_a_traced_function_keeps_across_a_step_reads_as_in_keras(source):
    def run(module):
        loop = Loop(module.RMSprop()).train(3)

        def train_and_read():
            handle = source(loop.optimizer.variables[-1]).handle
            step_in_trace(loop)
            return read(handle)

        return values_of(traced(train_and_read)())

    assert_close(*both(run))


def test_result_of_a_traced_write_can_be_written_after_a_step():
    def run(module):
        loop = Loop(module.RMSprop()).train(3)

        def write_twice():
            result = loop.optimizer.variables[-1].value.assign(tf.ones([ROWS, WIDTH]))
            step_in_trace(loop)
            result.assign_add(tf.ones([ROWS, WIDTH]))

        traced(write_twice)()
        return loop.state()

    assert_close(*both(run))


def test_slot_can_be_passed_to_a_concrete_function_for_another_variable():
    def run(module):
        loop = Loop(module.RMSprop()).train(3)

        def train_and_read(variable):
            step_in_trace(loop)
            # TensorFlow cannot know that the step writes the argument, so it would not wait for it.
            with tf.control_dependencies([loop.table.read_value()]):
                return variable + 0

        function = traced(train_and_read).get_concrete_function(tf.Variable(tf.zeros([ROWS, WIDTH]), trainable=False))
        return values_of(function(loop.optimizer.variables[-1].value))

    assert_close(*both(run))


def restored_by_assignment(variables, folder):
    """Read the small variables first, and write them last."""
    variables = sorted(variables, key=lambda one: one.shape.rank or 0)
    saved = list(zip(variables, values_of(*variables), strict=True))
    return lambda: [variable.assign(value) for variable, value in reversed(saved)]


def restored_from_a_checkpoint(variables, folder):
    checkpoint = tf.train.Checkpoint(variables=sorted(variables, key=lambda one: one.shape.rank or 0))
    path = checkpoint.write(folder / "checkpoint")
    return lambda: checkpoint.read(path).assert_consumed()


@pytest.mark.one_case
@pytest.mark.parametrize("takes_handle", [False, True])
@pytest.mark.parametrize("save", [restored_by_assignment, restored_from_a_checkpoint])
def test_variables_of_a_concrete_function_can_be_restored(save, takes_handle, kernels, needs_our_step, tmp_path):
    def run(module):
        loop = Loop(module.Adam(beta_2=0.9, gradient_accumulation_steps=2)).train(7)
        restore = save(loop.sparse_step.get_concrete_function(*SPECS).variables, tmp_path)
        slot = loop.train(6).optimizer.variables[-1]
        handle = slot.handle if takes_handle else None
        restore()
        loop.train(5)
        return values_of(read(handle) if takes_handle else slot) + loop.state()

    assert_close(*both(run))


@pytest.mark.one_case
@pytest.mark.parametrize("name", ["RMSprop", "Adam"])
def test_slots_of_a_saved_model_that_trains_read_and_write_as_in_keras(name, kernels, needs_our_step, tmp_path):
    def run(module):
        loop, exported = Loop(getattr(module, name)(epsilon=0.01, gradient_accumulation_steps=2)).train(5), tf.Module()
        exported.table, exported.optimizer, exported.step = loop.table, loop.optimizer, loop.sparse_step
        exported.slots = [one.value for one in loop.optimizer.variables if one.shape.rank]
        tf.saved_model.save(exported, tmp_path)
        loaded, results = tf.saved_model.load(tmp_path), []
        loop.sparse_step = loaded.step
        for row in 100, 200, 300:
            loop.train(5)
            results += values_of(loaded.table, *loaded.slots)
            for slot in loaded.slots:
                slot.scatter_nd_add([[row, 0]], [0.1])
        return results

    assert_close(*both(run))


def test_slot_of_an_export_archive_that_trains_reads_as_in_keras(kernels, tmp_path):
    def run(module):
        loop = Loop(module.RMSprop()).train(5)

        def step(ids, rows):
            loop.sparse_step(ids, rows)
            return loop.table[0]

        archive = keras.export.ExportArchive()
        archive.add_endpoint("step", step, SPECS)
        archive.write_out(str(tmp_path))
        loaded = tf.saved_model.load(tmp_path)
        for _ in range(5):
            loaded.step(*BATCH)
        return values_of(*(one for one in loaded._all_variables if "velocity" in one.name))

    ours, theirs = both(run)
    assert len(ours) == 1
    assert_close(ours, theirs)


def test_step_in_the_middle_of_an_export_does_not_scale_the_loaded_slot(monkeypatch, tmp_path):
    from tensorflow.python.checkpoint.checkpoint import TrackableSaver

    def run(module):
        loop, exported = Loop(module.RMSprop()).train(5), tf.Module()
        exported.table, exported.optimizer, exported.step = loop.table, loop.optimizer, loop.sparse_step
        exported.slot = loop.optimizer.variables[-1].value

        def save(*args, original=TrackableSaver.save, **kwargs):
            loop.train(3)
            return original(*args, **kwargs)

        with monkeypatch.context() as patch:
            patch.setattr(TrackableSaver, "save", save)
            tf.saved_model.save(exported, tmp_path)
        loaded = tf.saved_model.load(tmp_path)
        loaded.step(*BATCH)
        return values_of(loaded.table, loaded.slot)

    assert_close(*both(run))


@pytest.mark.one_case
@pytest.mark.parametrize("run_eagerly", [False, True])
def test_ordinary_program_keeps_its_slots_lazy(run_eagerly, caplog, needs_our_step, tmp_path):
    from gradquorum.keras import explain

    def assert_lazy(model):
        table = table_of(fit(model, 2))
        assert table.state.first.scale.read() < 1
        assert table.state.second.scale.read() < 1
        assert table.buffer.is_watched.read()
        assert [one.reason for one in explain(model).tables] == [None]

    model = make_model(optimizers.Adam(gradient_accumulation_steps=2), run_eagerly=run_eagerly)
    callbacks = [
        keras.callbacks.ModelCheckpoint(tmp_path / "best.keras"),
        keras.callbacks.ModelCheckpoint(tmp_path / "best.weights.h5", save_weights_only=True),
        keras.callbacks.BackupAndRestore(str(tmp_path / "backup")),
        keras.callbacks.EarlyStopping(restore_best_weights=True),
    ]
    fit(model, 2, epochs=2, callbacks=callbacks, validation_data=batches(1))
    model.evaluate(*batches(1), verbose=0)
    model.predict(batches(1)[0], verbose=0)
    model.save(tmp_path / "model.keras")
    model.save_weights(tmp_path / "model.weights.h5")
    model.load_weights(tmp_path / "model.weights.h5")
    model.optimizer.set_weights(values_of(*model.optimizer.variables))
    model.export(str(tmp_path / "serving"))
    tf.saved_model.save(model, tmp_path / "saved_model")
    checkpoint = tf.train.Checkpoint(model=model, optimizer=model.optimizer)
    checkpoint.restore(tf.train.CheckpointManager(checkpoint, tmp_path / "checkpoints", 1).save())
    assert_lazy(model)
    assert_lazy(keras.saving.load_model(tmp_path / "model.keras"))

    resumed = make_model(optimizers.Adam(gradient_accumulation_steps=2))  # Its slots are restored once they are built.
    tf.train.Checkpoint(model=resumed, optimizer=resumed.optimizer).restore(checkpoint.save(tmp_path / "checkpoint"))
    assert_lazy(resumed)
    assert "more slowly" not in caplog.text


@pytest.mark.parametrize("is_traced", [False, True])
def test_slot_stays_lazy_under_its_own_writes(is_traced):
    loop, ones = Loop(optimizers.RMSprop()).train(1), tf.ones([1, WIDTH])

    def write():
        slot = loop.optimizer.variables[-1].value
        slot.assign(slot.assign_add(slot) + slot.assign_sub(0 * slot))
        slot[3].assign(ones[0])
        for name in "add", "sub", "mul", "div", "min", "max", "update":
            getattr(slot, f"scatter_{name}")(tf.IndexedSlices(ones, tf.constant([3])))
        for name in "add", "sub", "min", "max", "update":
            getattr(slot, f"scatter_nd_{name}")([[3]], ones)
        with tf.control_dependencies([slot.assign(slot + 0)]):
            return slot.is_initialized(), slot.assign(slot + 0)

    (traced(write) if is_traced else write)()
    assert table_of(loop.train(2)).state.scale.read() < 1
