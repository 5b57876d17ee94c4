"""The lazy state is invisible: other code reads and writes the slots as in Keras."""

import copy
import gc
import pickle
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from tests.interpreters import TENSORFLOW, run_python
from tests.keras.support import (
    NAMES,
    ROWS,
    WIDTH,
    Loop,
    assert_close,
    both,
    getter_of,
    optimizers,
    repeating,
    slices,
    tf,
    values_of,
)

pytestmark = pytest.mark.usefixtures("kernels")
LAZY = pytest.mark.parametrize("name", ["RMSprop", "Adam"])
KEPT_OR_NOT = pytest.mark.parametrize("is_kept", [False, True])


@pytest.mark.one_case
@LAZY
def test_slots_that_were_kept_read_as_in_keras(name, only_our_updates):
    def run(module):
        loop = Loop(getattr(module, name)(gradient_accumulation_steps=2))
        slots = loop.optimizer.variables[2:]
        read = tf.function(lambda: [tf.convert_to_tensor(slot) for slot in slots])
        before = read()  # This is traced before any state is lazy.
        loop.train(9)
        traced = read()
        loop.train(9)
        return values_of(*before, *traced) + [np.array(slot) for slot in slots]

    assert_close(*both(run))


@LAZY
@pytest.mark.parametrize("how", ["assign", "set_weights", "traced"])
def test_written_slots_count_as_in_keras(name, how, only_our_updates):
    def run(module):
        loop = Loop(getattr(module, name)(gradient_accumulation_steps=2)).train(9)
        variables = loop.optimizer.variables
        new = [np.abs(loop.rows(ROWS)) for _ in variables[2:]]

        def assign():
            for slot, value in zip(variables[2:], new, strict=True):
                slot.assign(value)

        if how == "set_weights":
            loop.optimizer.set_weights([np.array(9), np.array(0.01), *new])
        else:
            (tf.function(assign, autograph=False) if how == "traced" else assign)()
        return loop.train(9).state()

    assert_close(*both(run))


@pytest.mark.one_case
@LAZY
def test_steps_with_and_without_xla_may_alternate(name, reasons):
    def run(module):
        loop = Loop(getattr(module, name)())
        compiled = loop.traced(lambda gradient: gradient, jit_compile=True)
        for _ in range(3):
            compiled(loop.rows(ROWS))
            loop.train(5)
        return loop.state()

    assert_close(*both(run))
    assert reasons() == []


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, lambda slot: pickle.loads(pickle.dumps(slot))])
def test_copied_slots_read_as_in_keras(duplicate, only_our_updates):
    def run(module):
        loop = Loop(module.Adam()).train(9)
        copies = [duplicate(slot) for slot in loop.optimizer.variables]
        loop.train(9)
        return values_of(*copies)

    assert_close(*both(run))


def test_optimizer_that_is_built_again_starts_from_new_slots(only_our_updates):
    def run(module):
        optimizer = Loop(module.Adam()).train(5).optimizer
        optimizer.built = False
        return Loop(optimizer).train(5).state()

    assert_close(*both(run))


def test_table_that_is_listed_twice_accumulates_as_in_keras():
    def run(module):
        loop = Loop(module.Adam(gradient_accumulation_steps=2))
        for _ in range(4):
            loop.optimizer.apply([slices([0, 1], loop.rows(2), loop.table) for _ in range(2)], [loop.table] * 2)
        return loop.state()

    assert_close(*both(run))


def test_matrix_of_ids_and_learning_rate_with_one_element_work_as_in_keras(only_our_updates):
    def run(module):
        loop = Loop(module.Adam(lambda: tf.constant([0.01])))
        loop.sparse_step(np.array([[3, 1], [3, 5]]), loop.rows(4).reshape(2, 2, -1))
        return loop.state()

    assert_close(*both(run))


def test_changed_betas_take_effect_as_in_keras():
    def run(module):
        loop = Loop(module.Adam())
        loop.sparse_step = loop.sparse_step.python_function  # A trace would keep the first beta.
        for beta_1 in 0.9, 0.5, 0.0, 0.8:  # Keras applies the steps with 0.
            loop.optimizer.beta_1 = beta_1
            loop.train(3)
        return loop.state()

    assert_close(*both(run))


def test_reading_the_slots_from_another_thread_does_not_disturb_training(only_our_updates):
    loop = Loop(optimizers.Adam(beta_2=0.9)).train(1)
    with repeating(loop.state):
        loop.train(150)
    assert_close(loop.state(), Loop(optimizers.Adam(beta_2=0.9)).train(151).state())


@pytest.mark.parametrize("name", NAMES)
def test_nan_stays_in_its_row(name, only_our_updates):
    loop = Loop(getattr(optimizers, name)()).train(3)
    loop.sparse_step(np.arange(8), np.where(np.arange(8)[:, None] == 5, np.nan, loop.rows(8)))
    for values in loop.train(50).state():
        if values.ndim:
            assert set(np.isnan(values).nonzero()[0]) == {5}


@pytest.mark.parametrize("name", NAMES)
def test_slices_with_an_id_out_of_range_raise_and_change_nothing(name, only_our_updates, needs_our_step):
    loop = Loop(getattr(optimizers, name)()).train(3)
    with pytest.raises(tf.errors.InvalidArgumentError, match=f"{ROWS} is not in"):
        loop.optimizer.apply([slices([1, ROWS], np.ones((2, 4), "float32"), loop.table)], [loop.table])
    assert_close(loop.train(3).state(), Loop(getattr(optimizers, name)()).train(6).state())


def test_discarded_optimizer_and_table_are_freed():
    loop = Loop(optimizers.Adam(gradient_accumulation_steps=2)).train(2)
    references = [weakref.ref(one) for one in (loop.table, *(slot.value for slot in loop.optimizer.variables))]
    del loop
    gc.collect()
    assert [reference() for reference in references] == [None] * len(references)


@pytest.mark.parametrize("name", NAMES)
def test_slices_of_a_wrong_shape_raise_and_change_nothing(name, only_our_updates, needs_our_step):
    loop = Loop(getattr(optimizers, name)(0.1), input_signature=[tf.TensorSpec([None], "int64"), tf.TensorSpec(None)])
    loop.train(3)
    before = loop.state()
    for shape in (2, 5), (3, 4), (2,):
        with pytest.raises(tf.errors.InvalidArgumentError, match=r"[Ss]hape"):
            loop.sparse_step(np.arange(2), np.ones(shape, "float32"))
    loop.optimizer.iterations.assign(3)  # As in Keras, a failed step may have counted.
    np.testing.assert_equal(loop.state(), before)


def test_values_that_were_read_never_change(only_our_updates):
    loop = Loop(optimizers.AdamW()).train(2)
    kept = [one.read_value() for one in (loop.table, *(slot.value for slot in loop.optimizer.variables))]
    copies = values_of(*kept)
    loop.train(2).state()
    np.testing.assert_equal(values_of(*kept), copies)


@pytest.mark.parametrize("shape", [(4,), (1, 4)])
@pytest.mark.parametrize("name", ["SGD", "Adagrad", "RMSprop"])
def test_each_column_can_have_its_own_learning_rate(name, shape, only_our_updates):
    loop = Loop(getattr(optimizers, name)(lambda: tf.constant([0.1, 0.1, 0.3, 0.3], shape=shape))).train(3)
    slow, fast = (Loop(getattr(optimizers, name)(rate)).train(3).table.numpy() for rate in (0.1, 0.3))
    assert_close([loop.table.numpy()], [np.hstack([slow[:, :2], fast[:, 2:]])])


def hide_shape(value):
    return tf.numpy_function(lambda: np.float32(value), [], tf.float32)


@pytest.mark.one_case
@pytest.mark.parametrize("name", ["SGD", "Adagrad", "RMSprop"])
@pytest.mark.parametrize("shape", [(ROWS, 4), (ROWS, 2, 4)])
@pytest.mark.parametrize("convert", [tf.constant, hide_shape])
def test_learning_rate_of_a_column_also_scales_its_weight_decay(name, shape, convert, only_our_updates, needs_our_step):
    def train(rate):
        return Loop(getattr(optimizers, name)(rate, weight_decay=0.1), shape).train(3).table.numpy()

    expected = np.concatenate([train(0.1)[..., :2], train(0.3)[..., 2:]], axis=-1)
    assert_close([train(lambda: convert([0.1, 0.1, 0.3, 0.3]))], [expected])


@pytest.mark.parametrize("name", ["RMSprop", "AdamW"])
def test_scalar_learning_rate_can_have_an_unknown_shape(name, only_our_updates):
    kind = getattr(optimizers, name)
    assert_close(*([Loop(kind(rate)).train(3).table.numpy()] for rate in (lambda: hide_shape(0.1), 0.1)))


def test_learning_rate_that_turns_out_to_differ_between_rows_raises_and_changes_no_weight():
    loop = Loop(optimizers.SGD(lambda: hide_shape([[0.1], [0.2]])))
    before = values_of(loop.table)
    with pytest.raises(tf.errors.InvalidArgumentError, match="broadcast"):
        loop.sparse_step(np.array([5, 3]), loop.rows(2))
    np.testing.assert_equal(values_of(loop.table), before)


def test_what_keras_broadcasts_gets_keras_result():
    def run(module):
        loop = Loop(module.Adam(lambda: tf.constant([0.1, 0.2, 0.3, 0.4]), weight_decay=0.1)).train(3)
        loop.optimizer.learning_rate = lambda: 0.1
        loop.dense_step(tf.constant(0.0))
        loop.sparse_step(np.arange(2), np.ones((2, 1), "float32"))
        return loop.state()

    assert_close(*both(run))


@LAZY
def test_tensorflow_variable_that_was_kept_works_as_in_keras(name, only_our_updates):
    uses = [
        np.array,
        tf.square,
        copy.deepcopy,
        lambda slot: tf.gather(slot, [7919]),
        lambda slot: tf.gather_nd(slot, [[7919, 0]]),
        lambda slot: tf.raw_ops.ReadVariableOp(resource=slot.handle, dtype=slot.dtype),
        lambda slot: slot.scatter_nd_add([[5, 0]], [1.0]),
        lambda slot: slot[6].assign(tf.ones([4])),
        tf.function(lambda slot: slot + 0, autograph=False),  # This comes last, because it ends the watch.
    ]

    def run(module):
        loop, results = Loop(getattr(module, name)()), []
        slot = loop.optimizer.variables[-1].value
        for use in uses:
            loop.train(3)
            results.append(use(slot))
        loop.train(3)
        return list(map(np.array, results)) + loop.state()

    assert_close(*both(run))


@LAZY
@KEPT_OR_NOT
def test_compiled_function_can_return_a_slot(name, is_kept):
    def run(module):
        loop = Loop(getattr(module, name)()).train(5)
        slot = getter_of(loop.optimizer.variables[-1], is_kept)
        return values_of(tf.function(slot, autograph=False, jit_compile=True)())

    assert_close(*both(run))


@KEPT_OR_NOT
def test_function_that_reads_a_slot_can_be_differentiated_and_vectorized(is_kept):
    def run(module):
        loop = Loop(module.Adam()).train(5)
        slot = getter_of(loop.optimizer.variables[-1], is_kept)
        loss_of = tf.function(lambda: tf.reduce_sum(slot() * loop.table**2), autograph=False)
        with tf.GradientTape() as tape:
            loss = loss_of()
        gradient = tape.gradient(loss, loop.table)
        loop.train(5)
        return values_of(gradient, tf.vectorized_map(lambda factor: slot() * factor, tf.range(3.0)))

    assert_close(*both(run))


@pytest.mark.one_case
@pytest.mark.parametrize(("is_traced", "is_kept"), [(False, False), (True, False), (True, True)])
def test_another_thread_never_reads_a_scaled_slot(is_traced, is_kept, only_our_updates):
    loop = Loop(optimizers.RMSprop(rho=0.5)).train(1)
    slot = loop.optimizer.variables[-1]
    read = tf.function(getter_of(slot, is_kept), autograph=False) if is_traced else slot.numpy
    with repeating(lambda: loop.sparse_step(np.arange(8), np.ones((8, 4), "float32"))):
        velocities = [float(read()[0, 0]) for _ in range(200)]
    assert max(velocities) == pytest.approx(1, abs=1e-5)


@pytest.mark.one_case
@pytest.mark.parametrize(("name", "options"), [("RMSprop", {}), ("Adam", {"beta_2": 0.9})])
def test_huge_gradient_does_not_overflow_a_scaled_slot(name, options, only_our_updates):
    def run(module):
        loop = Loop(getattr(module, name)(**options)).train(200)
        loop.sparse_step(np.arange(8), np.full((8, 4), 1e16, "float32"))
        return loop.train(3).state()

    assert_close(*both(run))


@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("AdamW", {}),
        ("Adagrad", {"global_clipnorm": 1.0}),
        ("Adam", {"clipnorm": 1.0}),
        ("SGD", {"gradient_accumulation_steps": 2}),
    ],
)
def test_negative_ids_are_skipped_where_keras_skips_them(name, options, only_our_updates):
    def run(module):
        loop = Loop(getattr(module, name)(0.1, **options))
        for ids in [3, -1, 0], [-1, -7, -1], [-1, 3, 3], [0, -1, 9]:
            loop.sparse_step(np.array(ids), loop.rows(3))
        return loop.state()

    assert_close(*both(run))


def test_nan_is_accepted_again_after_the_check_of_numerics_is_disabled(monkeypatch, only_our_updates):
    monkeypatch.setattr("gradquorum.keras.rules.adagrad.adagrad._traces", {})
    tf.debugging.enable_check_numerics()
    try:
        Loop(optimizers.Adagrad()).train(1)
    finally:
        tf.debugging.disable_check_numerics()
    loop = Loop(optimizers.Adagrad())
    loop.sparse_step(np.arange(1), loop.rows(1) * np.nan)
    assert np.isnan(loop.table[0]).all()


@KEPT_OR_NOT
def test_slot_has_a_gradient_and_the_result_of_a_traced_write_is_never_scaled(is_kept, only_our_updates):
    def run(module):
        loop = Loop(module.RMSprop()).train(3)
        slot = loop.optimizer.variables[-1].value
        get_slot = getter_of(loop.optimizer.variables[-1], is_kept)

        def write_and_train():
            result = get_slot().assign(2 * slot)
            loop.sparse_step.python_function(np.arange(8), loop.rows(8))
            return result + 0

        with tf.GradientTape() as tape:
            tape.watch(slot)
            square = slot * slot
        return values_of(tape.gradient(square, slot), tf.function(write_and_train, autograph=False)())

    assert_close(*both(run))


@pytest.mark.one_case
def test_every_row_trains_after_threads_have_shared_the_accumulation(needs_our_step):
    loop = Loop(optimizers.SGD(1.0, gradient_accumulation_steps=2))
    ids, ones = np.arange(512), np.ones((512, WIDTH), "float32")
    loop.sparse_step(ids[:64], ones[:64])

    def train(seed):
        rng = np.random.default_rng(seed)
        for _ in range(300):
            loop.sparse_step(rng.choice(ids, 64), ones[:64])

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(train, range(4)))
    for _ in range(2 + int(loop.optimizer._iterations) % 2):  # This ends a round, with no gradient left over.
        loop.sparse_step(ids[:64], 0 * ones[:64])
    loop.table.assign(tf.zeros_like(loop.table))
    loop.sparse_step(ids, ones)
    loop.sparse_step(ids[:64], 0 * ones[:64])
    np.testing.assert_array_equal(loop.table[:512], -ones / 2)


def test_step_that_fails_at_the_end_of_a_round_empties_the_buffer_as_in_keras(needs_our_step):
    def run(module):
        loop = Loop(module.SGD(gradient_accumulation_steps=2)).train(1)
        step = loop.traced(lambda ids: slices(ids, tf.gather(loop.table, ids), loop.table))
        with pytest.raises(tf.errors.InvalidArgumentError, match="is not in"):
            step(np.array([ROWS]))
        loop.optimizer._iterations.assign(2)  # A failed step may or may not count.
        return loop.train(4).state()

    assert_close(*both(run))


def test_written_buffer_counts_after_a_failed_step(needs_our_step):
    loop = Loop(optimizers.SGD(1.0, gradient_accumulation_steps=3))
    before = loop.table.numpy()
    loop.optimizer.variables[-1].assign(3 * tf.ones_like(loop.table))
    with pytest.raises(tf.errors.InvalidArgumentError, match="is not in"):
        loop.sparse_step(np.array([ROWS]), loop.rows(1))
    loop.optimizer._iterations.assign(1)  # A failed step may or may not count.
    for _ in range(2):
        loop.sparse_step(np.array([0]), 0 * loop.rows(1))
    assert_close([loop.table.numpy()], [before - 1])


@pytest.mark.long
def test_new_model_trains_after_tensorflow_was_reset(kernels):
    program = f"""if True:
        import contextlib
        from tensorflow.python.eager import context
        from tests.keras.support import *

        def run(module):
            loop = Loop(module.Adam(weight_decay=0.1, gradient_accumulation_steps=2), (1 << 18, 1))
            return loop.train(4).state()

        with only_stock() if {kernels == "stock"} else contextlib.nullcontext():
            for _ in range(2):
                assert_close(*both(run))
                context._reset_context()
    """
    run_python("-c", program, preload=TENSORFLOW)


@pytest.mark.long
@pytest.mark.posix
def test_forked_child_loads_and_trains_as_with_keras(kernels, tmp_path):
    program = f"""if True:
        import contextlib, os, signal
        import tensorflow as tf
        tf.config.threading.set_inter_op_parallelism_threads(1)
        tf.config.threading.set_intra_op_parallelism_threads(1)
        import gradquorum as gq
        from tests.keras.support import *
        gq.keras.dispatch.MIN_TABLE_SIZE = 1 << 16

        def train(loop):
            tf.config.run_functions_eagerly(True)
            return loop.train(2)

        with only_stock() if {kernels == "stock"} else contextlib.nullcontext(), gq.keras.enable():
            model = fit(make_model("adam"), 2)
            model.save("model.keras")
            saved = state_of(model)
            inherited, twin = (train(Loop(optimizers.Adam(), (1 << 16, 4))) for _ in range(2))
            expected = [train(Loop(optimizers.SGD())).state(), train(twin).state()]
            if os.fork() == 0:
                signal.alarm(60)
                assert_close(state_of(keras.saving.load_model("model.keras")), saved)
                assert_close(train(Loop(keras.optimizers.SGD())).state(), expected[0])
                assert_close(train(inherited).state(), expected[1])
                os._exit(0)
        assert os.wait()[1] == 0
    """
    assert "the process was forked" in run_python("-c", program, cwd=tmp_path).stderr
