"""`tf.distribute`: the manual's examples, other devices, and checkpoints. `strategy_jobs.py` has the checks."""

import contextlib
import os
import signal
import subprocess
import sys

import pytest

from tests import manual
from tests.interpreters import ROOT, TENSORFLOW, environment_with, python_path, run_python
from tests.namespaces import ONLY_LOOPBACK, require

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("tf")]

JOBS = ("-m", "tests.tensorflow.strategy_jobs")


@pytest.mark.long
def test_replicas_on_two_cpus_share_an_accumulator(tmp_path):
    run_python(*JOBS, "mirrored", manual.block("tf-mirrored"), preload=TENSORFLOW, cwd=tmp_path)


@pytest.mark.one_case
@pytest.mark.parametrize(
    "check",
    [
        "one_replica_takes_the_gradients_of_all",
        "take_that_need_not_wait_keeps_program_order",
        "take_that_blocks_later_replicas_logs_the_remedy",
    ],
)
def test_take_inside_strategy_run(check):
    run_python(*JOBS, "three_replicas", check, preload=TENSORFLOW)


@pytest.mark.long
@pytest.mark.linux
def test_cluster_coordinator_runs_synchronous_steps(tmp_path):
    run_cluster(tmp_path, "coordinator", manual.block("tf-coordinator"))


@pytest.mark.long
@pytest.mark.linux
def test_restoring_gradients_on_several_workers_warns_of_the_strategy(tmp_path):
    run_cluster(tmp_path, "two_workers")


def run_cluster(tmp_path, *arguments):
    require(*ONLY_LOOPBACK, "true")
    command = [*ONLY_LOOPBACK, sys.executable, *JOBS, *arguments]
    environment = environment_with({"PYTHONPATH": python_path(ROOT)})
    with subprocess.Popen(command, cwd=tmp_path, env=environment, start_new_session=True) as job:
        try:
            assert job.wait(120) == 0
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(job.pid, signal.SIGKILL)
