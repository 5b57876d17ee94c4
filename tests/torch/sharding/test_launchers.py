"""Sharded tables train under real launchers, and a job whose rank dies ends or restarts."""

import json
import shlex
import signal
from pathlib import Path

import pytest
import torch

from tests.launcher.support import PYTHON
from tests.namespaces import ONLY_LOOPBACK, UNSHARE, require
from tests.torch.ddp import launching
from tests.torch.ddp.launching import PROGRAMS

pytestmark = pytest.mark.linux

TORCHRUN = [*PYTHON, "-m", "torch.distributed.run"]
LOOP = str(PROGRAMS / "sharded_loop.py")


def assert_trained(folder, num_ranks, start=0):
    for rank in range(num_ranks):
        results = torch.load(folder / f"{rank}.pt", weights_only=True)
        assert results["start"] == start
        torch.testing.assert_close(results["sharded"], results["plain"])
        torch.testing.assert_close(results["sharded"], results["uninterrupted"], rtol=0, atol=0)


@pytest.mark.long
def test_torchrun_restarts_from_the_checkpoint_and_ends_with_the_uninterrupted_result(tmp_path):
    require(*ONLY_LOOPBACK, "true")
    options = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2", "--max-restarts=1"]
    launching.run(tmp_path, *ONLY_LOOPBACK, *TORCHRUN, *options, LOOP, "kill")
    assert_trained(tmp_path, 2, start=4)


@pytest.mark.long
def test_freshly_started_ranks_with_two_threads_each_give_the_model_of_plain_ddp(tmp_path, monkeypatch):
    require(*ONLY_LOOPBACK, "true")
    monkeypatch.setitem(launching.VARIABLES, "OMP_NUM_THREADS", "2")
    options = ["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]
    launching.run(tmp_path, *ONLY_LOOPBACK, *TORCHRUN, *options, LOOP, preload=())
    assert_trained(tmp_path, 2)


@pytest.mark.long
def test_killed_rank_ends_the_others_in_the_same_step(tmp_path):
    """The process group's timeout is 30 minutes, so a rank that waited for it would fail the test."""
    points = ["before a lookup", "in a lookup", "in backward", "in the gradient exchange"]
    done = launching.run(tmp_path, *PYTHON, PROGRAMS / "sharded_failing.py", *points)
    assert json.loads(done.stdout) == {point: [[1, -signal.SIGKILL, 1], [4, 4, 4]] for point in points}, done.stderr


@pytest.mark.ray
@pytest.mark.soak_only
def test_ray_train_gives_the_model_of_plain_ddp(tmp_path):
    pytest.importorskip("ray")
    pytest.importorskip("pyarrow")
    require(*ONLY_LOOPBACK, "true")
    launching.run(tmp_path, *ONLY_LOOPBACK, *PYTHON, PROGRAMS / "sharded_with_ray_train.py")
    assert_trained(tmp_path, 2)


@pytest.mark.soak_only
def test_three_hosts_give_the_model_of_plain_ddp(tmp_path):
    require(*UNSHARE, "sh", "-c", "ip link add type veth && ip link add type bridge")
    options = ["--nnodes=3", "--master-addr=192.0.2.1", "--master-port=29500"]
    commands = [shlex.join([*TORCHRUN, *options, f"--node-rank={rank}", LOOP]) for rank in range(3)]
    launching.run(tmp_path, *UNSHARE, "sh", Path(__file__).with_name("hosts.sh"), *commands)
    assert_trained(tmp_path, 3)
