"""Small models and loops that run with Keras's optimizers and with ours. Importing this skips without Keras 3."""

import contextlib
import functools
import threading
import warnings

import numpy as np
import pytest

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    tf = pytest.importorskip("tensorflow")
    keras = pytest.importorskip("keras", minversion="3")
    from gradquorum.keras import native, optimizers, self_check

NAMES = ["SGD", "Adagrad", "RMSprop", "Adam", "AdamW"]
ROWS, WIDTH = 16_384, 4
"""The smallest table that gets our updates in these tests. See `small_tables`."""


def both(run):
    """Return the results of `run(module)` with our optimizers and with Keras's."""
    return run(optimizers), run(keras.optimizers)


_passes_on_stock = functools.cache(self_check._passes.__wrapped__)


@contextlib.contextmanager
def only_stock():
    """Give the stock operations to the steps that a block traces or runs eagerly."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(native, "why_unavailable", lambda: "a test has switched them off")
        patch.setattr(native, "is_enabled", False)
        patch.setattr(self_check, "_passes", _passes_on_stock)
        yield


def traced(function, *signature, **options):
    return tf.function(function, *signature, autograph=False, **options)


@contextlib.contextmanager
def repeating(action):
    """Repeat an action in another thread until the block ends."""
    done = threading.Event()

    def repeat():
        while not done.is_set():
            action()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


def table_of(trained):
    """Return the only table of a loop's or a model's optimizer."""
    [table] = getattr(trained.optimizer, "inner_optimizer", trained.optimizer)._gradquorum.tables.values()
    return table


def address_of(variable):
    """Return where a variable's memory is. A variable that is copied on reading gives a new address each time."""
    tensor = tf.raw_ops.ReadVariableOp(resource=variable._handle, dtype=variable.dtype)
    return np.asarray(memoryview(tensor)).ctypes.data


def getter_of(slot, is_kept):
    """Return a function that returns a slot's `tf.Variable`: one that was kept, or else that of the Keras variable."""
    kept = slot.value
    return lambda: kept if is_kept else slot.value


def values_of(*variables):
    return [variable.numpy() for variable in variables]


def state_of(model):
    return values_of(*model.weights, *model.optimizer.variables)


def assert_close(actual, expected, tolerance=2e-5):
    """Compare lists of arrays. An element may differ by the tolerance times the largest one of its array."""
    assert [(one.shape, one.dtype) for one in actual] == [(one.shape, one.dtype) for one in expected]
    for place, (ours, theirs) in enumerate(zip(actual, expected, strict=True)):
        scale = np.abs(theirs[np.isfinite(theirs)]).max(initial=0)
        np.testing.assert_allclose(ours, theirs, rtol=0, atol=tolerance * scale, err_msg=f"array {place}")


def slices(ids, rows, table):
    return tf.IndexedSlices(tf.convert_to_tensor(rows), tf.convert_to_tensor(ids), tf.constant(list(table.shape)))


class Loop:
    """A bare table, and a program's own loop that applies seeded gradients to it."""

    def __init__(self, optimizer, shape=(ROWS, WIDTH), dtype="float32", **function_options):
        self.optimizer, self.rng = optimizer, np.random.default_rng(0)
        self.table = tf.Variable(self.rng.uniform(-0.05, 0.05, shape).astype(dtype), name="table")
        optimizer.build([self.table])
        self.sparse_step = self.traced(lambda ids, rows: slices(ids, rows, self.table), **function_options)
        self.dense_step = self.traced(lambda gradient: gradient)

    def traced(self, gradient_of, **options):
        step = lambda *arguments: self.optimizer.apply([gradient_of(*arguments)], [self.table])  # noqa: E731
        return tf.function(step, autograph=False, **options)

    def rows(self, count):
        return self.rng.normal(size=(count, *self.table.shape[1:])).astype(self.table.dtype.name)

    def train(self, num_steps, num_ids=8):
        """Apply sparse gradients. Some ids are frequent and repeat, and most are rare."""
        for _ in range(num_steps):
            self.sparse_step(self.rng.zipf(1.2, num_ids) * 7919 % self.table.shape[0], self.rows(num_ids))
        return self

    def train_dense(self):
        self.dense_step(self.rows(self.table.shape[0]))
        return self

    def state(self):
        return values_of(self.table, *self.optimizer.variables)


def make_model(optimizer=None, jit_compile=False, run_eagerly=False, steps_per_execution=1, **embedding_options):
    """Return a model with one table, which starts from the same weights each time."""
    keras.utils.set_random_seed(0)
    layers = [
        keras.Input([3], dtype="int32"),
        keras.layers.Embedding(ROWS, WIDTH, name="table", **embedding_options),
        keras.layers.Flatten(),
        keras.layers.Dense(1, name="head"),
    ]
    model = keras.Sequential(layers)
    if optimizer is not None:
        options = {"jit_compile": jit_compile, "run_eagerly": run_eagerly, "steps_per_execution": steps_per_execution}
        model.compile(optimizer, "mse", **options)
    return model


def batches(num_steps, seed=0):
    """Return the ids and labels of some batches of four examples."""
    rng = np.random.default_rng(seed)
    ids = (rng.zipf(1.3, (4 * num_steps, 3)) * 7919 % ROWS).astype("int32")
    return ids, rng.normal(size=len(ids)).astype("float32")


def fit(model, num_steps, seed=0, **options):
    model.fit(*batches(num_steps, seed), batch_size=4, shuffle=False, verbose=0, **options)
    return model
