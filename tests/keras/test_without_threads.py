"""A step or a save does not hang where TensorFlow has no free thread to run a traced function."""

import _thread
import os
import queue

import numpy as np
import pytest

from tests.interpreters import TENSORFLOW, run_python
from tests.keras.support import (
    NAMES,
    ROWS,
    Loop,
    assert_close,
    both,
    fit,
    keras,
    make_model,
    optimizers,
    state_of,
    table_of,
    tf,
)


def in_py_function(action):
    def run():
        action()
        return 0

    tf.function(lambda: tf.py_function(run, [], tf.int32), autograph=False)()


def eager_steps(loop, count):
    """Return a function that trains a loop without any traced function."""

    def train():
        traced, loop.sparse_step = loop.sparse_step, loop.sparse_step.python_function
        loop.train(count)
        loop.sparse_step = traced

    return train


def train(module):
    loop = Loop(module.AdamW(gradient_accumulation_steps=2))
    for _ in range(2):  # The first step, with its self-check, is also in the `py_function`.
        in_py_function(eager_steps(loop, 3))
        loop.train(3)
    return loop.state()


def save(module):
    model = fit(make_model(module.Adam()), 3)
    in_py_function(lambda: model.save("model.keras"))
    return state_of(keras.saving.load_model("model.keras")) + state_of(fit(model, 2))


def read_beside_the_update(module):
    """Nothing orders the two, so each delay of the read meets another part of the update."""
    loop = Loop(module.RMSprop()).train(1)
    slot = loop.optimizer.variables[-1]

    def step(ids, rows, delay):
        loop.sparse_step.python_function(ids, rows)
        rows = tf.while_loop(lambda _: True, lambda one: [tf.sort(one)], [rows], maximum_iterations=delay)[0]
        return tf.py_function(lambda _: slot.numpy().max(), [rows], tf.float32)

    step = tf.function(step, autograph=False)
    for delay in tf.range(300) % 30:
        assert step(np.arange(8), np.ones((8, 4), "float32"), delay) < 2
    return loop.state()


@pytest.mark.one_case
@pytest.mark.parametrize("use", ["train", "save", "read_beside_the_update"])
def test_py_function_with_one_thread_gives_keras_values(use, kernels, tmp_path):
    program = f"""if True:
        import contextlib
        import tensorflow as tf
        tf.config.threading.set_inter_op_parallelism_threads(1)
        from tests.keras.support import *
        from tests.keras.test_without_threads import {use}
        from gradquorum.keras import dispatch
        dispatch.MIN_TABLE_SIZE = 1 << 16
        with only_stock() if {kernels == "stock"} else contextlib.nullcontext():
            assert_close(*both({use}))
    """
    run_python("-c", program, cwd=tmp_path, preload=TENSORFLOW, timeout=100)


def on_foreign_thread(action):
    """Run an action on a thread that `threading` has not started, like TensorFlow's. Return its result or error."""
    results = queue.Queue()

    def run():
        try:
            results.put(action())
        except Exception as error:
            results.put(error)

    _thread.start_new_thread(run, ())
    return results.get(timeout=60)


@pytest.mark.one_case
@pytest.mark.parametrize("name", NAMES)
def test_step_in_a_callback_keeps_our_update(name, kernels, only_our_updates):
    def run(module):
        loop = Loop(getattr(module, name)()).train(2)
        count = table_of(loop).num_native_updates if module is optimizers else lambda: 0
        before = count()
        assert on_foreign_thread(eager_steps(loop, 45)) is None
        assert (count() > before) == (module is optimizers and kernels == "native")
        return on_foreign_thread(loop.state) + loop.train(2).state()

    assert_close(*both(run))


def test_failed_step_in_a_callback_releases_the_table(kernels, only_our_updates):
    loop = Loop(optimizers.RMSprop()).train(2)
    error = on_foreign_thread(lambda: loop.sparse_step.python_function(np.array([ROWS]), np.ones((1, 4), "float32")))
    assert isinstance(error, tf.errors.InvalidArgumentError)
    assert on_foreign_thread(eager_steps(loop, 1)) is None


@pytest.mark.skipif(not os.path.exists("/proc/self/task"), reason="only Linux shows a fork afterwards")
@pytest.mark.parametrize("starter", ["parent", "child"])
def test_first_import_after_a_fork_trains(starter):
    program = f"""if True:
        import os, signal
        import keras, tensorflow as tf
        tf.config.threading.set_inter_op_parallelism_threads(1)
        tf.config.threading.set_intra_op_parallelism_threads(1)
        if {starter == "parent"}:
            tf.constant(1) + 1
        if os.fork() == 0:
            signal.alarm(60)
            tf.constant(1) + 1
            from tests.keras.support import *
            from gradquorum.keras import explain
            tf.config.run_functions_eagerly({starter == "parent"})
            ours, theirs = both(lambda module: Loop(module.Adam(), (1 << 16, 4)))
            for loop in ours, theirs:
                # A variable borrows a NumPy array that happens to be aligned, and its first update then copies it.
                # TensorFlow gives so large a copy to the threads that the fork has lost. A sum has its own memory.
                loop.table.assign(loop.table + 0)
                loop.train(3)
            assert_close(ours.state(), theirs.state())
            print(explain(ours.optimizer), flush=True)
            os._exit(0)
        assert os.wait()[1] == 0
    """
    expected = {"parent": "left to Keras: the process was forked", "child": "sparse updates"}
    assert expected[starter] in run_python("-c", program, preload=TENSORFLOW).stdout
