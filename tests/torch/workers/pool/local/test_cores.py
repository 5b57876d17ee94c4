"""The CPU affinity of workers when OpenMP has bound the chief to one core."""

import os
import subprocess
import sys

import pytest

from tests.support import TIMEOUT

pytest.importorskip("torch")

PROGRAM = """
import os, torch, gradquorum as gq
torch.ones(1 << 20).sum()
bound = os.sched_getaffinity(0)
with gq.torch.WorkerPool(torch.nn.Linear(1, 1), 1) as pool:
    [step] = pool.backward(lambda model, _: (model.bias.sum(), sorted(os.sched_getaffinity(0))), [0])
print(step.outputs[0], os.sched_getaffinity(0) == bound)
"""


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.linux
def test_workers_have_all_cores_although_openmp_binds_threads():
    environment = {**os.environ, "OMP_PROC_BIND": "close"}
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, timeout=TIMEOUT
    )
    assert done.stdout == f"{sorted(os.sched_getaffinity(0))} True\n", done.stderr
