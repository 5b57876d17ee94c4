"""The pickles in `formats/pickles` still load. They are never changed, and `pickles.py` describes them."""

import pickle
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from tests.released import pickles


def stored(name):
    return (Path(__file__).parent / "formats" / "pickles" / f"{name}.pickle").read_bytes()


@pytest.mark.frameworks
@pytest.mark.parametrize(("framework", "make"), [("torch", pickles.torch_report), ("keras", pickles.keras_report)])
def test_pickled_report_has_all_its_fields(framework, make):
    pytest.importorskip(framework)
    report = pickle.loads(stored(f"{framework}_report"))
    assert report == make()
    assert "users" in repr(report)


@pytest.mark.frameworks
def test_pickled_optax_state_resumes_training():
    jax, _ = pytest.importorskip("jax"), pytest.importorskip("optax")
    resumed = pickles.train_with_optax(2, start=pickle.loads(stored("optax_state")))
    assert resumed[1].gradient_step == 2
    for got, expected in zip(*map(jax.tree.leaves, (resumed, pickles.train_with_optax(4))), strict=True):
        np.testing.assert_allclose(got, expected, rtol=1e-6)


def test_pickled_steps_statistics_and_rows_load():
    step, pool_stats, stats, rows = pickle.loads(stored("pool_results"))
    assert step == gq.typing.PoolStep(number=0, outputs=[None, None], num_batches=2)
    assert (type(pool_stats), pool_stats[0].batches) == (gq.typing.PoolStats, 2)
    assert (type(stats), stats.accepted, stats.num_takes) == (gq.typing.Stats, 2, 1)
    assert {worker.name: worker.accepted for worker in stats.ranking} == {0: 1, 1: 1}
    assert (rows.ids.tolist(), rows.rows.tolist(), rows.clock) == ([-5, 2**40], [[-1], [-1]], 1)


def check_handle(text, group):
    with pickle.loads(text) as handle:
        handle.apply({"emb": ([-5], [[2.0]])})
        assert group.take(1, timeout=0)["emb"].indices.tolist() == [-5]


@pytest.mark.linux
def test_pickled_handle_of_a_keyed_group_attaches_to_a_server(server):
    with gq.AccumulatorGroup(pickles.KEYED, shared_name="hashes", target=server.address) as group:
        check_handle(stored("keyed_handle").replace(pickles.ADDRESS.encode(), server.address.encode()), group)


@pytest.mark.ray
def test_pickled_handle_attaches_on_ray(ray_cluster):
    with gq.AccumulatorGroup(pickles.KEYED, shared_name="pickled", target="ray") as group:
        check_handle(stored("ray_handle"), group)
