"""Random training loops that change their own settings give `gq.WorkerPool` the results of one process."""

import contextlib
import types

import numpy as np
import pytest

import gradquorum as gq
from tests.pool import habits
from tests.pool.habits import BATCHES_PER_STEP, NUM_STEPS
from tests.support import TIMEOUT

pytestmark = pytest.mark.linux
MEMBERS = {"weight": gq.DenseSpec("float64", (2,), "MEAN_BY_COUNT")}
BATCHES = np.random.default_rng(0).normal(size=(NUM_STEPS * BATCHES_PER_STEP, 2))
NUM_SCRIPTS = 4
"""This many scripts have every kind of setting and generator in every place."""


def write_script(seed):
    script = habits.Script(seed, "batch")
    for place, kind in habits.deal(seed, NUM_SCRIPTS, habits.PLACES, habits.VALUES):
        script.add_setting(place, kind, habits.VALUES[kind])
    for place, kind in habits.deal(seed, NUM_SCRIPTS, habits.PLACES, habits.GENERATORS):
        script.add_generator(place, kind, habits.GENERATORS[kind])
    # The model is an ordinary array, which the loop updates in place.
    script.lines["loss"].append("result = {'weight': factor * (model - batch)}")
    script.lines["body"].append("model -= 0.5 * step.gradient")
    return script


def in_one_process(gradient_of):
    for batches in np.split(BATCHES, NUM_STEPS):
        gradients, outputs = zip(*map(gradient_of, batches), strict=True)
        yield types.SimpleNamespace(gradient=np.mean([one["weight"] for one in gradients], 0), outputs=outputs)


def check_script(seed, pools, folder):
    script = write_script(seed)
    print(*script.sources(), sep="\n")
    expected_model = np.ones(2)
    expected = script.run(folder, expected_model, in_one_process)
    models, runs = [], {}
    for label, (group, pool) in pools.items():

        def in_pool(gradient_of, group=group, pool=pool):
            for step in pool.apply(gradient_of, BATCHES, timeout=TIMEOUT):
                yield types.SimpleNamespace(gradient=group.take(step.num_batches)["weight"], outputs=step.outputs)

        pool.step = 0
        models.append(np.ones(2))
        runs[label] = script.run(folder, models[-1], in_pool)
    habits.check_outputs(expected, runs)
    np.testing.assert_allclose(models[0], expected_model, rtol=1e-9)
    np.testing.assert_array_equal(models, [models[0]] * len(models))


@contextlib.contextmanager
def open_pool(target, num_workers):
    with (
        gq.AccumulatorGroup(MEMBERS, target=target, order="worker", max_per_worker=1) as group,
        gq.WorkerPool(group, num_workers, batches_per_step=BATCHES_PER_STEP, seed=0) as pool,
    ):
        yield group, pool


@pytest.fixture(scope="module")
def pools(server):
    with contextlib.ExitStack() as stack:
        yield {f"{count} workers": stack.enter_context(open_pool(server, count)) for count in (0, 1, 2)}


@pytest.mark.parametrize(
    "seed",
    [
        0,
        *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, NUM_SCRIPTS)),
        *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(NUM_SCRIPTS, 10 * NUM_SCRIPTS)),
    ],
)
def test_random_loop_matches_one_process_for_any_number_of_workers(pools, seed, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    check_script(seed, pools, tmp_path)


@pytest.mark.long
@pytest.mark.ray
def test_random_loops_match_one_process_on_ray(ray_cluster, pools, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    with open_pool("ray", 1) as on_ray:
        for seed in range(NUM_SCRIPTS):
            check_script(seed, {"0 workers": pools["0 workers"], "Ray": on_ray}, tmp_path)
