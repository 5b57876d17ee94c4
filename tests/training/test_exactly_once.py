"""With the queue or with `worker.position`, every batch counts exactly once, although workers and chiefs are killed."""

import multiprocessing
import signal

import pytest

import gradquorum as gq
from gradquorum.ray import Target
from tests.interpreters import run_python
from tests.training import exactly_once, queue_job

SEEDS = [
    pytest.param(1, marks=pytest.mark.slow),
    *(pytest.param(seed, marks=pytest.mark.soak_only) for seed in range(2, 8)),
]


def run_chief(lead, folder, seed, num_rounds):
    chief = multiprocessing.get_context("spawn").Process(target=lead, args=(folder, seed, num_rounds))
    chief.start()
    try:
        chief.join(120)
        assert chief.exitcode == (0 if num_rounds is None else -signal.SIGKILL)
    finally:
        chief.kill()


def run_chiefs_on_ray(job, folder, seed):
    import ray

    lead = ray.remote(num_cpus=0, max_retries=0)(job.lead)
    for own_seed, num_rounds in exactly_once.lives(seed):
        call = lead.remote(Target(2), job.start_task, str(folder), own_seed, num_rounds)
        if num_rounds is None:
            ray.get(call, timeout=120)
        else:
            with pytest.raises(ray.exceptions.WorkerCrashedError):
                ray.get(call, timeout=120)


@pytest.mark.linux
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("lead", [queue_job.lead_threads, queue_job.lead_processes])
def test_every_batch_of_the_queue_counts_once_on_one_machine(tmp_path, lead, seed):
    for own_seed, num_rounds in exactly_once.lives(seed):
        run_chief(lead, tmp_path, own_seed, num_rounds)
    assert exactly_once.counts(tmp_path) == [1] * queue_job.NUM_BATCHES


@pytest.mark.ray
@pytest.mark.parametrize("seed", SEEDS)
def test_every_batch_of_the_queue_counts_once_on_ray(ray_cluster, tmp_path, seed):
    run_chiefs_on_ray(queue_job, tmp_path, seed)
    assert exactly_once.counts(tmp_path) == [1] * queue_job.NUM_BATCHES


@pytest.mark.linux
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("lead", [exactly_once.lead_threads, exactly_once.lead_processes])
def test_every_batch_counts_once_on_one_machine(tmp_path, lead, seed):
    for own_seed, num_rounds in exactly_once.lives(seed):
        run_chief(lead, tmp_path, own_seed, num_rounds)
        assert "positions of 4 workers" in exactly_once.resume_on_fewer_workers(tmp_path)
    assert exactly_once.counts(tmp_path) == exactly_once.EXPECTED


CHIEF = """
import os, signal, sys
import gradquorum as gq

address, folder, last = sys.argv[1:]
group = gq.attach("model", address)
with gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=folder) as params:
    worker = group.worker(0)
    while params.step < 10:
        worker.begin()
        worker.apply({"uses": ([worker.position], [[-1.0]])})
        params.update(1)
        if params.step == int(last):
            os.kill(os.getpid(), signal.SIGKILL)
    print(*params.export("uses")[:, 0].astype(int))
"""


@pytest.mark.linux
def test_every_batch_counts_once_if_the_chief_is_killed_before_a_save_is_due(tmp_path):
    members = {"uses": gq.SparseSpec("float32", (10, 1))}
    with gq.Server() as server, server.group(members, shared_name="model", max_per_worker=1):
        run_python("-c", CHIEF, server.address, tmp_path, 7, status=-signal.SIGKILL)
        assert run_python("-c", CHIEF, server.address, tmp_path, -1).stdout.split() == ["1"] * 10


@pytest.mark.long
@pytest.mark.ray
@pytest.mark.parametrize("seed", SEEDS)
def test_every_batch_counts_once_on_ray(ray_cluster, tmp_path, seed):
    run_chiefs_on_ray(exactly_once, tmp_path, seed)
    assert exactly_once.counts(tmp_path) == exactly_once.EXPECTED
