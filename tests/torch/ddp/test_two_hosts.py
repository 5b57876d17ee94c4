"""DDP on two hosts, simulated by network namespaces. Each host runs its own `torchrun` with one rank."""

import shlex
from pathlib import Path

import pytest

from tests.launcher.support import PYTHON, RUN
from tests.namespaces import UNSHARE, require

torch = pytest.importorskip("torch")
launching = pytest.importorskip("tests.torch.ddp.launching")

pytestmark = [pytest.mark.linux, pytest.mark.soak_only]

TORCHRUN = ["-m", "torch.distributed.run", "--nnodes=2", "--master-addr=192.0.2.1", "--master-port=29500"]


def train(folder, *starts):
    require(*UNSHARE, "ip", "link", "add", "type", "veth")
    program = str(launching.PROGRAMS / "plain_loop.py")
    commands = [shlex.join([*start, *TORCHRUN, f"--node-rank={rank}", program]) for rank, start in enumerate(starts)]
    return launching.run(folder, *UNSHARE, "sh", Path(__file__).with_name("two_hosts.sh"), *commands)


@pytest.fixture(scope="module")
def plain_model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    train(folder, PYTHON, PYTHON)
    return launching.common_model(folder)


def test_hosts_exchange_rows_and_only_the_first_reports(tmp_path, plain_model):
    done = train(tmp_path, RUN, RUN)
    torch.testing.assert_close(launching.common_model(tmp_path), plain_model)
    launching.assert_sparse(launching.only_report(tmp_path, done))


@pytest.mark.parametrize("plain_rank", [0, 1])
def test_host_without_gradquorum_makes_both_use_plain_ddp(tmp_path, plain_model, plain_rank):
    """The run times out before the process group or its store would, so this also shows that no rank waits for them."""
    done = train(tmp_path, *(PYTHON if rank == plain_rank else RUN for rank in range(2)))
    torch.testing.assert_close(launching.common_model(tmp_path), plain_model, rtol=0, atol=0)
    report = launching.only_report(tmp_path, done, rank=1 - plain_rank)
    assert f"left to plain DDP, because rank {plain_rank} runs without gradquorum" in report
