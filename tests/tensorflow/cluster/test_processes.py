"""Training on a cluster of five real processes. The parameter servers never import gradquorum."""

import time

import numpy as np
import pytest

from tests.tensorflow.cluster.processes import Training, open_launcher

pytestmark = [pytest.mark.linux, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def launcher(tf):
    with open_launcher() as process:
        yield process


@pytest.mark.long
def test_partitioned_table_with_adagrad_matches_numpy(launcher, tmp_path):
    with Training(launcher, tmp_path, num_required=3, last_step=20) as training:
        result, _, _ = (training.wait_for(index, "end") for index in range(3))
    runs = [run for index in range(3) for run in training.events(index, "run")]

    table, table_squares = np.zeros((10, 2)), np.ones((10, 2))
    twin, twin_squares = 0.0, 1.0
    for step in range(20):
        batches = [batch for local_step, *batch in runs if local_step == step]
        assert len(batches) == 3
        sums, counts = np.zeros((10, 2)), np.zeros((10, 1))
        for ids, labels in batches:
            np.add.at(sums, ids, table[ids] - labels)
            counts[np.unique(ids)] += 1
        mean = sums / np.maximum(counts, 1)
        table_squares += mean**2
        table -= 0.5 * mean / np.sqrt(table_squares)
        mean = np.mean([labels[0][0] for _, labels in batches])
        twin_squares += mean**2
        twin -= 0.5 * mean / np.sqrt(twin_squares)
    np.testing.assert_allclose(result["table"], table, atol=1e-12)
    np.testing.assert_allclose(result["twins"], [twin, twin], atol=1e-12)


@pytest.mark.long
@pytest.mark.parametrize("num_kills", [2, pytest.param(30, marks=pytest.mark.soak)])
def test_killed_worker_does_not_block_training_and_can_rejoin(launcher, tmp_path, num_kills):
    with Training(launcher, tmp_path, num_required=2) as training:
        training.wait_for_progress(0, 1, 2)
        for turn in range(num_kills):
            victim = 1 + turn % 2
            if turn % 3 == 1:
                training.freeze("worker", victim)
                training.wait_for_progress(0, 3 - victim)
            training.kill("worker", victim)
            training.wait_for_progress(0, 3 - victim)
            training.start("worker", victim)
            training.wait_for_progress(victim)
        training.order("stop")
        result, _, _ = (training.wait_for(index, "end") for index in range(3))
    assert result["twins"][0] == result["twins"][1] != 0  # Each gradient counted on both servers or on neither.
    assert training.events(0, "start") == [0]


@pytest.mark.parametrize(
    ("num_required", "num_turns"), [(3, 1), *(pytest.param(n, 4, marks=pytest.mark.soak) for n in (2, 3))]
)
def test_restarted_chief_or_server_resumes_from_the_checkpoint(launcher, tmp_path, num_required, num_turns):
    with Training(launcher, tmp_path, num_required=num_required) as training:
        training.wait_for_progress(0, 1, 2)
        training.order("save")
        saved = training.wait_for(0, "saved")
        training.wait_for_progress(0)
        for victim in [("worker", 0), ("ps", 1), ("ps", 0)] * num_turns:
            num_starts = len(training.events(0, "start"))
            training.kill(*victim)
            training.start(*victim)
            assert training.wait_for(0, "start", num_starts + 1) == saved > 0
            training.wait_for_progress(0, 1, 2)
            assert training.events(0, "run")[-1][0] > saved
        training.order("stop")
        for index in range(3):
            training.wait_for(index, "end")


@pytest.mark.long
def test_chief_survives_the_death_of_a_worker_that_held_a_global_variable(launcher, tmp_path):
    with Training(launcher, tmp_path, num_required=2, has_worker_variables=True) as training:
        training.wait_for_progress(0, 1, 2)
        training.kill("worker", 2)
        time.sleep(3)  # The chief pings the servers once a second.
        training.wait_for_progress(0, 1)
        assert training.events(0, "start") == [0]
