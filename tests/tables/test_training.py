"""End-to-end training with `Parameters`: several workers match one process, and a resumed run is bitwise identical."""

import multiprocessing
import pickle
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.optim import SGD, Adagrad, RowWiseAdagrad, SparseAdam
from tests.sending import sent
from tests.support import TIMEOUT
from tests.tables import training

INIT = gq.init.Normal(0, 0.3)


@pytest.mark.parametrize(
    "optimizer", [SGD(0.5), Adagrad(0.1), RowWiseAdagrad(0.1), SparseAdam(0.05)], ids=lambda one: one.kind
)
def test_two_workers_match_one_process_on_the_combined_batch(make, run_thread, optimizer):
    alone = gq.AccumulatorGroup(training.members("float64"))
    expected = gq.Parameters(alone, optimizer, init=INIT)
    for step in range(training.STEPS):
        alone.apply(training.gradient(expected, *np.hstack([training.batch(0, step), training.batch(1, step)])), step)
        expected.update(1)
    group = make.group(training.members("float64"), expected_workers=2, max_per_worker=1)
    params = gq.Parameters(group, optimizer, init=INIT)
    first = params.export("user")
    with gq.SyncReplicas(group, 2, num_workers=2, update=params) as sync:
        for index in range(2):
            run_thread(training.work, sync, params, index)
        sync.run(training.STEPS, timeout=TIMEOUT)
    assert np.abs(params.export("user") - first).max() > 0.01
    for name in training.members("float64"):
        np.testing.assert_allclose(params.export(name), expected.export(name), rtol=0, atol=1e-9)


def train(*arguments):
    command = [sys.executable, "-m", "tests.tables.training", *map(str, arguments)]
    done = subprocess.run(
        command, cwd=Path(__file__).parents[2], capture_output=True, text=True, timeout=200, start_new_session=True
    )
    return done.returncode, done.stdout.splitlines(), done.stderr


@pytest.mark.linux
@pytest.mark.slow
def test_killed_and_resumed_run_is_bitwise_identical_to_an_uninterrupted_run(tmp_path):
    code, (_, expected), errors = train(tmp_path / "whole")
    assert (code, errors) == (0, "")
    assert train(tmp_path / "killed", 13)[:2] == (-signal.SIGKILL, ["begins at 0"])
    assert train(tmp_path / "killed") == (0, ["begins at 10", expected], "")


def be_chief(pipe):
    server = gq.Server()
    params = gq.Parameters(server.group(training.members("float32")), SGD())
    pipe.send_bytes(sent(params))
    signal.pause()


@pytest.mark.linux
@pytest.mark.slow
def test_lookup_raises_after_the_chief_dies():
    spawn = multiprocessing.get_context("spawn")
    ours, theirs = spawn.Pipe()
    chief = spawn.Process(target=be_chief, args=(theirs,))
    chief.start()
    try:
        assert ours.poll(TIMEOUT)
        params = pickle.loads(ours.recv_bytes())
        assert params.lookup({"bias": None}).step == 0
    finally:
        chief.kill()
        chief.join()
    with pytest.raises(gq.UnavailableError, match="has died; restart the workers"):
        params.lookup({"bias": None})


def read_in_child(params, pipe):
    pipe.recv()
    try:
        pipe.send(params.export("bias").tolist())
    except gq.ClosedError as error:
        pipe.send(str(error))
    params.close()


@pytest.mark.linux
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("is_shared", [True, False])
def test_forked_child_reads_current_rows_or_raises_and_closes_only_its_copy(server, is_shared):
    group = gq.AccumulatorGroup(training.members("float32"), target=server if is_shared else None)
    with group, gq.Parameters(group, SGD()) as params:
        fork = multiprocessing.get_context("fork")
        ours, theirs = fork.Pipe()
        child = fork.Process(target=read_in_child, args=(params, theirs))
        child.start()
        params.assign("bias", None, [3.0])
        ours.send(None)
        assert ours.poll(TIMEOUT)
        answer = ours.recv()
        child.join()
        assert answer == [3.0] if is_shared else "forked child" in answer
        assert params.export("bias").tolist() == [3.0]
