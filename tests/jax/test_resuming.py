"""`SyncReplicas` with optax resumes from its `state_dict`, and traced metrics reach the round."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gradquorum as gq
import gradquorum.jax as gqj
from tests.support import TIMEOUT

TRANSFORMATIONS = {
    "scheduled": optax.adam(optax.linear_schedule(0.5, 0.0, 6), mu_dtype=jnp.bfloat16),
    "injected": optax.inject_hyperparams(optax.sgd)(optax.exponential_decay(0.5, 1, 0.5), momentum=0.9),
    "random": optax.chain(optax.add_noise(0.1, 0.5, key=3), optax.sgd(0.1)),
}


def make_sync(transformation, values=(1.0, 2.0)):
    members = {"w": gq.DenseSpec("float32", (len(values),))}
    group = gq.AccumulatorGroup(members, expected_workers=1, max_per_worker=1)
    return gq.SyncReplicas(group, 1, num_workers=1, update=transformation, params={"w": jnp.array(values)})


def train(sync, num_steps):
    worker = sync.worker(0)
    for _ in range(num_steps):
        worker.begin()
        worker.apply({"w": sync.params["w"] ** 2})
        sync.run(1, timeout=TIMEOUT)
    return sync.params["w"].tolist()


@pytest.mark.parametrize("transformation", TRANSFORMATIONS.values(), ids=TRANSFORMATIONS)
def test_resumed_run_equals_an_uninterrupted_one(tmp_path, transformation):
    with make_sync(transformation) as sync:
        values = train(sync, 3)
        np.savez(tmp_path / "state.npz", **sync.state_dict())
        expected = train(sync, 3)
    with make_sync(transformation, values) as sync, np.load(tmp_path / "state.npz") as state:
        sync.load_state_dict(state)
        assert train(sync, 3) == expected


@pytest.mark.parametrize(
    ("other", "words"),
    [((optax.sgd(0.1),), "state: expected the arrays"), ((optax.adam(0.1), [1.0]), r"expected an array \[2\]")],
)
def test_state_of_another_optimizer_changes_nothing(other, words):
    with make_sync(optax.adam(0.1)) as sync, make_sync(*other) as source:
        train(sync, 1)
        before = sync.state_dict()
        with pytest.raises(gq.InvalidArgumentError, match=words):
            sync.load_state_dict(source.state_dict())
        np.testing.assert_equal(sync.state_dict(), before)


def test_state_dict_without_optax_says_what_to_save_instead():
    acc = gq.ConditionalAccumulator("float32", (1,), expected_workers=1, max_per_worker=1)
    sync = gq.SyncReplicas(acc, 1, num_workers=1, update=print)
    with sync, pytest.raises(gq.InvalidArgumentError, match=r"call Parameters\.save"):
        sync.state_dict()


def test_traced_metrics_reach_the_round():
    with gq.SparseConditionalAccumulator("float32", (5, 1)) as acc:
        worker = acc.worker(0)
        step = jax.jit(lambda rows: gqj.apply_grad(worker, (jnp.array([1]), rows), metrics={"a": rows.sum(), "b": 2}))
        assert step(jnp.full((1, 1), 3.0))
        assert acc.take_grad(1, timeout=TIMEOUT).metrics == {"a": 3.0, "b": 2.0}
