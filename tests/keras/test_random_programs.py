"""Seeded random programs give Keras's weights and slots, up to rounding."""

import numpy as np
import pytest

from tests.keras.support import NAMES, WITHOUT_DEPRECATIONS, Loop, assert_close, both, keras, slices, tf, values_of

pytestmark = [WITHOUT_DEPRECATIONS, pytest.mark.usefixtures("only_our_updates")]

SHAPES = [(16_384, 4), (65_536,), (65_536, 1), (4096, 4, 4), (64, 1024)]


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


def run_program(module, seed):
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
        first = 1 if kind == "without the first" else 0
        optimizer.apply(grads[first:], variables[first:])

    is_eager, id_dtype = rng.random() < 0.15, rng.choice(["int32", "int64"])
    specs = [tf.TensorSpec([None], id_dtype)] * 3, [tf.TensorSpec([None, *shape[1:]], dtype) for shape in shapes]
    kinds = ["sparse", rng.choice(["dense", "without the first"])]
    steps = {kind: lambda ids, rows, kind=kind: step(kind, ids, rows) for kind in kinds}
    if not is_eager:
        steps = {kind: tf.function(one, specs, autograph=False) for kind, one in steps.items()}

    results = []
    for _ in range(20 if is_eager else 150):
        count = rng.choice([0, 1, 12, 3000], p=[0.05, 0.15, 0.79, 0.01])
        ids = [(rng.zipf(1.2, min(count, shape[0])) * 7919 % shape[0]).astype(id_dtype) for shape in shapes]
        rows = [rng.normal(size=(len(one), *shape[1:])).astype(dtype) for one, shape in zip(ids, shapes, strict=True)]
        steps[rng.choice(kinds, p=[0.95, 0.05])](*tf.nest.map_structure(tf.constant, (ids, rows)))
        if rng.random() < 0.02:
            results += values_of(*variables, *optimizer.variables)
    return results + values_of(*variables, *optimizer.variables)


@pytest.mark.parametrize("seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(5, 300))])
def test_random_program_matches_keras(seed):
    ours, theirs = both(lambda module: run_program(module, seed))
    is_double = theirs[0].dtype == np.float64
    assert_close(ours, theirs, 1e-10 if is_double else 3e-5)


@pytest.mark.parametrize("num_steps", [500, pytest.param(20_000, marks=pytest.mark.soak)])
@pytest.mark.parametrize("name", ["RMSprop", "Adam"])
def test_long_training_matches_keras(name, num_steps):
    """Rows come to rest and move again, and the second moments are rescaled."""
    options = {"beta_2": 0.95} if name == "Adam" and num_steps < 20_000 else {}
    ours, theirs = both(lambda module: Loop(getattr(module, name)(**options)).train(num_steps).state())
    assert_close(ours, theirs)
