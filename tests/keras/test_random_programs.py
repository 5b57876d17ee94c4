"""Seeded random programs give Keras's weights and slots, up to rounding."""

import contextlib
import functools
import itertools

import numpy as np
import pytest

from tests.keras.support import NAMES, Loop, assert_close, keras, only_stock, optimizers, slices, tf, values_of

pytestmark = pytest.mark.usefixtures("only_our_updates")

WAYS = ["stock", "native", "alternating"]
SHAPES = [(16_384, 4), (65_536,), (65_536, 1), (4096, 4, 4), (64, 1024), (3121, 21)]


def draw_options(name, rng):
    def maybe(probability, **choices):
        if rng.random() >= probability:
            return {}
        return {option: values[rng.integers(len(values))] for option, values in choices.items()}

    schedules = keras.optimizers.schedules
    rates = [
        0.01,
        schedules.ExponentialDecay(0.02, 30, 0.5),
        schedules.CosineDecay(0.0, 100, warmup_target=0.01, warmup_steps=9),
    ]
    options = maybe(1, learning_rate=rates) | maybe(0.3, weight_decay=[0.1, 0.004])
    options |= maybe(0.5, **{rng.choice(["clipnorm", "clipvalue", "global_clipnorm"]): [0.5, 3.0]})
    options |= maybe(0.4, gradient_accumulation_steps=[2, 3, 7])
    options |= maybe(0.15, use_ema=[True], ema_momentum=[0.9], ema_overwrite_frequency=[None, 25])
    if name != "SGD":
        options |= maybe(0.4, epsilon=[1e-8, 1e-3])
    if name == "Adagrad":
        options |= maybe(0.5, initial_accumulator_value=[0.0, 1.0])
    if name == "RMSprop":
        options |= maybe(0.5, rho=[0.1, 0.5, 0.99])
    if name.startswith("Adam"):
        options |= maybe(0.6, beta_1=[0.1, 0.5, 0.8], beta_2=[0.7, 0.95, 0.9999])
    return options


def draw_scopes(way):
    """Yield the context of each step. Without the native kernels, all three ways get the stock operations."""
    rng, is_stock = np.random.default_rng(0), way == "stock"
    while True:
        is_stock ^= way == "alternating" and rng.random() < 0.1
        yield only_stock if is_stock else contextlib.nullcontext


def run_program(module, seed, way="native"):
    """Train two tables and a small variable. Return their values and the slots, at random times and at the end."""
    rng = np.random.default_rng(seed)
    name, dtype = NAMES[seed % len(NAMES)], rng.choice(["float32", "float64"], p=[0.7, 0.3])
    optimizer = getattr(module, name)(**draw_options(name, rng))
    make = keras.Variable if rng.random() < 0.5 else tf.Variable
    shapes = [SHAPES[rng.integers(len(SHAPES))], SHAPES[0], (5, 2)]
    variables = [make(rng.uniform(-0.5, 0.5, shape).astype(dtype), dtype=dtype) for shape in shapes]
    if optimizer.weight_decay and rng.random() < 0.3:
        optimizer.exclude_from_weight_decay(variables[:1])
    optimizer.build(variables)

    def step(kind, ids, rows):
        grads = [slices(*parts) for parts in zip(ids, rows, variables, strict=True)]
        if kind == "dense":
            grads[0] = tf.convert_to_tensor(grads[0])
        if "penalized" in kind:
            with tf.GradientTape() as tape:
                loss = tf.reduce_sum(tf.gather(variables[0], ids[0]) * rows[0]) + regularizer(variables[0])
            [grads[0]] = tape.gradient(loss, variables[:1])
        if "written" in kind:
            variables[0].assign(variables[0] * 0.9)
        first = 1 if kind == "without the first" else 0
        optimizer.apply(grads[first:], variables[first:])

    is_eager, id_dtype = rng.random() < 0.15, rng.choice(["int32", "int64"])
    specs = [tf.TensorSpec([None], id_dtype)] * 3, [tf.TensorSpec([None, *shape[1:]], dtype) for shape in shapes]
    kinds = ["sparse", rng.choice(["dense", "without the first", "penalized", "penalized and written"])]
    regularizer = keras.regularizers.L2(float(rng.choice([0, 1e-3])))

    @functools.cache
    def step_of(kind, scope):
        function = lambda ids, rows: step(kind, ids, rows)  # noqa: E731
        return function if is_eager else tf.function(function, specs, autograph=False)

    results, scopes = [], draw_scopes(way)
    for _ in range(20 if is_eager else 150):
        count = rng.choice([0, 1, 12, 3000], p=[0.05, 0.15, 0.79, 0.01])
        ids = [(rng.zipf(1.2, min(count, shape[0])) * 7919 % shape[0]).astype(id_dtype) for shape in shapes]
        rows = [rng.normal(size=(len(one), *shape[1:])).astype(dtype) for one, shape in zip(ids, shapes, strict=True)]
        scope = next(scopes)
        with scope():
            step_of(rng.choice(kinds, p=[0.95, 0.05]), scope)(*tf.nest.map_structure(tf.constant, (ids, rows)))
            if rng.random() < 0.02:
                results += values_of(*variables, *optimizer.variables)
    return results + values_of(*variables, *optimizer.variables)


@pytest.mark.one_case
@pytest.mark.parametrize("seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(5, 300))])
def test_random_program_matches_keras(seed):
    theirs = run_program(keras.optimizers, seed)
    is_double = theirs[0].dtype == np.float64
    for way in WAYS:
        assert_close(run_program(optimizers, seed, way), theirs, 1e-10 if is_double else 3e-5)


@pytest.mark.long
@pytest.mark.parametrize("num_steps", [500, pytest.param(20_000, marks=pytest.mark.soak)])
@pytest.mark.parametrize("name", ["RMSprop", "Adam"])
def test_long_training_matches_keras(name, num_steps):
    """Rows come to rest and move again, and the second moments are rescaled."""
    options = {"beta_2": 0.95} if name == "Adam" and num_steps < 20_000 else {}
    theirs = Loop(getattr(keras.optimizers, name)(**options)).train(num_steps).state()
    for way in WAYS:
        loop = Loop(getattr(optimizers, name)(**options))
        second = tf.function(loop.sparse_step.python_function, autograph=False)
        steps = {only_stock: loop.sparse_step, contextlib.nullcontext: second}
        for scope in itertools.islice(draw_scopes(way), num_steps):
            loop.sparse_step = steps[scope]
            with scope():
                loop.train(1)
        assert_close(loop.state(), theirs)
