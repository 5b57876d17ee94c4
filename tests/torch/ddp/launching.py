"""Helpers that run the scripts in `programs`, and read the output files of their two ranks."""

import re
from pathlib import Path

import torch

from tests.interpreters import TORCH, python_path
from tests.launcher.support import finish

PROGRAMS = Path(__file__).with_name("programs")
VARIABLES = {
    "GLOO_SOCKET_IFNAME": "lo",
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "PYTHONPATH": python_path(PROGRAMS),
}
NUM_STEPS = 12


def run(folder, *command, preload=TORCH):
    """Run a command in a folder, which may be new, and check that it succeeds."""
    folder.mkdir(exist_ok=True)
    done = finish(*command, preload=preload, variables=VARIABLES, cwd=folder)
    assert done.returncode == 0, done.stderr + "".join(path.read_text() for path in folder.glob("*.err"))
    return done


def common_model(folder):
    """Check that the ranks saved bitwise identical models, and return that state dict."""
    first, second = (torch.load(folder / f"{rank}.pt", weights_only=True) for rank in range(2))
    torch.testing.assert_close(first, second, rtol=0, atol=0)
    return first


def only_report(folder, done, rank=0):
    """Return the report of a rank, and check that neither the other rank nor the launcher wrote one."""
    assert "gradquorum:" not in done.stderr + (folder / f"{1 - rank}.err").read_text()
    report = (folder / f"{rank}.err").read_text()
    assert report.count("gradquorum:") == 1, report
    return report


def assert_sparse(report):
    """Check that a report shows a row exchange and sparse updates."""
    exchange = re.search(r"2 ranks: each sends ([\d.]+) MB in a step, vs\. 8\.4 MB with plain DDP", report)
    assert exchange and 0 < float(exchange[1]) < 0.01, report
    updates = re.search(r"65,536 x 16 +(\d+) sparse updates", report)
    assert updates and int(updates[1]) >= NUM_STEPS - 1, report  # A table's first step is never sparse.
