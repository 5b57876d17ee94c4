"""`WorkerPool` with a group on Ray."""

import os

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.pool.actors import ActorBackend
from gradquorum.ray import Target

pytestmark = pytest.mark.ray


def train(target, num_workers, mark):
    """Train with sampled rows. A worker dies after it has read its rows of batch 7, unless the file `mark` exists."""
    members = {"emb": gq.SparseSpec("float32", (50, 4), "MEAN_BY_COUNT")}
    with (
        gq.AccumulatorGroup(members, target=target, order="worker", max_per_worker=1) as group,
        gq.Parameters(group, gq.optim.Adagrad(0.5), init=gq.init.Normal(0, 1)) as params,
    ):

        def gradient_of(number):
            ids = np.random.randint(50, size=16)
            rows = params.lookup({"emb": ids})["emb"]
            if number == 7 and not mark.exists():
                mark.touch()
                os._exit(1)
            return {"emb": (ids, rows - 1)}

        with gq.WorkerPool(group, num_workers, batches_per_step=3, seed=0) as pool:
            for step in pool.apply(gradient_of, range(61)):
                params.update(step.num_batches, timeout=0)
        return params.export("emb")


@pytest.mark.parametrize(("num_cpus", "num_threads", "warns"), [(4, 1, True), (4, 4, False), (0, 1, False)])
def test_pool_warns_about_reserved_cores_that_no_thread_uses(
    ray_pool, monkeypatch, caplog, num_cpus, num_threads, warns
):
    monkeypatch.setattr(ActorBackend, "start", lambda backend, worker: None)
    members = {"emb": gq.SparseSpec("float32", (50, 4), "SUM")}
    with ray_pool.used(), gq.AccumulatorGroup(members, target="ray", order="worker", max_per_worker=1) as group:
        gq.WorkerPool(group, 1, threads_per_worker=num_threads, worker_options={"num_cpus": num_cpus}).close()
    assert ("pass threads_per_worker=4" in caplog.text) == warns


def test_result_is_bitwise_identical_to_one_process_although_a_worker_dies(ray_cluster, tmp_path):
    expected = train("local", 0, tmp_path)
    assert np.abs(expected - 1).mean() < 0.5
    assert train(Target(2), 2, tmp_path / "died").tobytes() == expected.tobytes()
    assert (tmp_path / "died").exists()
