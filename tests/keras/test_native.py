"""The native kernels run wherever they can, check their inputs, and never appear in a graph."""

import subprocess
from pathlib import Path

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
    fit,
    make_model,
    optimizers,
    repeating,
    slices,
    table_of,
    tf,
    values_of,
)

pytestmark = pytest.mark.usefixtures("native", "only_our_updates", "needs_our_step")

CPP = Path(__file__).parents[2] / "cpp"


@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("name", NAMES)
def test_traced_and_eager_steps_are_native(name, dtype):
    loop = Loop(getattr(optimizers, name)(), dtype=dtype).train(2)
    loop.sparse_step = loop.sparse_step.python_function
    kernels_per_step = 2 if name == "AdamW" else 1
    assert table_of(loop.train(3)).num_native_updates() == 5 * kernels_per_step


def test_steps_of_fit_are_native_in_loops_and_branches():
    optimizer = optimizers.LossScaleOptimizer(optimizers.Adam(gradient_accumulation_steps=2))
    assert table_of(fit(make_model(optimizer, steps_per_execution=2), 8)).num_native_updates() == 4


def test_steps_that_tensorflow_does_not_swap_alternate_with_native_ones():
    def run(module):
        loop = Loop(module.AdamW(weight_decay=0.5)).train(3)
        tf.config.optimizer.set_experimental_options({"implementation_selector": False})
        try:
            loop.traced(lambda rows: slices(np.arange(8), rows, loop.table))(loop.rows(8))
        finally:
            tf.config.optimizer.set_experimental_options({"implementation_selector": None})
        return loop.train(3)

    ours, theirs = both(run)
    assert table_of(ours).num_native_updates() == 2 * 6
    assert_close(ours.state(), theirs.state())


def test_write_of_another_thread_is_never_lost():
    loop = Loop(optimizers.Adam()).train(1)
    loop.table.scatter_nd_update([[5, 0]], [0.0])
    increment = tf.scatter_nd([[5, 0]], [1.0], loop.table.shape)
    with repeating(lambda: loop.sparse_step(np.arange(6, 14), loop.rows(8))):
        for _ in range(2000):
            loop.table.assign_add(increment)
    assert loop.table.numpy()[5, 0] == 2000


@pytest.mark.parametrize("shape", [(ROWS // 2, WIDTH), (2 * ROWS, WIDTH), ()], ids=str)
@pytest.mark.parametrize("place", [0, -1], ids=["table", "slot"])
def test_variable_with_another_shape_raises_and_changes_nothing(place, shape):
    loop = Loop(optimizers.Adam()).train(2)
    variables = [loop.table, *(slot.value for slot in loop.optimizer.variables[2:])]
    tf.raw_ops.AssignVariableOp(resource=variables[place].handle, value=tf.ones(shape))
    before = values_of(*variables)
    with pytest.raises(tf.errors.InvalidArgumentError, match=r"expected .*, got"):
        loop.train(1)
    np.testing.assert_equal(values_of(*variables), before)


def test_kernel_rejects_another_dtype(native):
    table = tf.Variable([1.0])

    def step():
        inputs = [tf.constant([0], "int32"), tf.ones([1]), tf.ones([]), native.key_of(table)]
        native.add_operation("sgd", tf.float32, [table.handle, *inputs])

    with pytest.raises(tf.errors.InvalidArgumentError, match="ids: expected the dtype int64"):
        tf.function(step, autograph=False)()


@pytest.mark.parametrize("fault", ["missing function", "wrong eager result", "wrong traced result"])
def test_fault_leaves_the_stock_operations(fault, native, new_self_check, monkeypatch):
    from gradquorum.keras.rules import adagrad, sgd

    def missing():
        raise RuntimeError("does not export TF_Dim")

    def add_operation(name, *arguments, original=native.add_operation):
        is_wrong = name == ("sgd" if "traced" in fault else "adagrad")
        return tf.no_op() if is_wrong else original(name, *arguments)

    for function in adagrad.adagrad, sgd.sgd:
        monkeypatch.setattr(function, "_traces", {})
    monkeypatch.setattr("gradquorum.keras.functions.__version__", fault)
    monkeypatch.setattr(native, "add_operation", add_operation)
    if "missing" in fault:
        monkeypatch.setattr(native, "_prefix", missing)
    assert_close(*both(lambda module: Loop(module.Adagrad(0.1)).train(3).state()))
    assert ("TF_Dim" if "missing" in fault else "self-check") in native.why_unavailable()


def test_thread_setting_is_obeyed_and_changes_no_bit_and_a_second_import_works():
    program = """if True:
        import hashlib, os, sys, tensorflow as tf
        tf.config.threading.set_intra_op_parallelism_threads(int(sys.argv[1]))
        from tests.keras.support import Loop, optimizers, table_of
        loop = Loop(optimizers.Adam(), (50_001, 21))
        loop.sparse_step.get_concrete_function(tf.zeros([20_000], "int64"), loop.rows(20_000))
        loop.state()
        before = len(os.listdir("/proc/self/task"))
        loop.train(3, num_ids=20_000)
        print(len(os.listdir("/proc/self/task")) - before, hashlib.sha256(b"".join(loop.state())).hexdigest())

        for name in [name for name in sys.modules if name.startswith("gradquorum")]:
            del sys.modules[name]
        from gradquorum.keras import optimizers
        assert table_of(Loop(optimizers.SGD(), (50_001, 21)).train(2)).num_native_updates() == 2
    """
    one, three = (run_python("-c", program, count, preload=TENSORFLOW).stdout.split() for count in (1, 3))
    assert (one[0], three[0]) == ("0", "2")
    assert one[1] == three[1]


def test_saved_model_trains_without_gradquorum(tmp_path):
    loop, exported = Loop(optimizers.AdamW(weight_decay=0.5)).train(5), tf.Module()
    exported.table, exported.optimizer, exported.step = loop.table, loop.optimizer, loop.sparse_step
    tf.saved_model.save(exported, tmp_path)
    program = """if True:
        import sys; sys.modules["gradquorum"] = None
        import numpy as np, tensorflow as tf
        loaded = tf.saved_model.load(".")
        loaded.step(np.arange(8), np.ones((8, 4), "float32"))
        np.save("table.npy", loaded.table)
    """
    run_python("-c", program, cwd=tmp_path, preload=TENSORFLOW)
    loop.sparse_step(np.arange(8), np.ones((8, 4), "float32"))
    assert_close([np.load(tmp_path / "table.npy")], values_of(loop.table))


def test_declarations_match_the_installed_headers():
    includes = [f"-I{folder}" for folder in (tf.sysconfig.get_include(), CPP / "bind", CPP / "include")]
    command = ["c++", "-std=c++17", "-fsyntax-only", *includes, Path(__file__).with_name("declarations.cpp")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
