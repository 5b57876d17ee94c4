"""Our kernels run on PyTorch's threads while those busy-wait, and a fork hangs neither our kernels nor PyTorch."""

import os
import subprocess
import sys

import pytest

pytest.importorskip("torch")
pytest.importorskip("gradquorum._native", exc_type=ImportError)

PRELUDE = """
import faulthandler, os, signal, threading, time
import numpy as np, torch
torch.set_num_threads(2)

def threads():
    return set(os.listdir("/proc/self/task"))

def ours():
    import gradquorum.torch
    from gradquorum.core.engine import get_engine
    table = np.arange(64_000 * 16.0).reshape(-1, 16)
    assert np.array_equal(get_engine().gather_rows(table, np.arange(64_000)[::-1].copy(), 2), table[::-1])

def theirs():
    assert torch.ones(1 << 20).sum() == 1 << 20

def in_child(*works):
    if not (child := os.fork()):
        faulthandler.register(signal.SIGALRM, chain=True)
        signal.alarm(30)
        for work in works:
            work()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
"""

PROGRAMS = {
    "the main thread starts no thread of its own, but another one does": """
theirs()
before = threads()
ours()
assert threads() == before
(other := threading.Thread(target=ours)).start(), other.join()
assert len(threads() - before - {str(other.native_id)}) == 1
""",
    "threads that sleep are not woken": """
ours()
before = threads()
while any(open(f"/proc/self/task/{one}/stat").read().split()[2] == "R" for one in before - {str(os.getpid())}):
    time.sleep(0.01)
ours()
assert len(threads() - before) == 1
""",
    "a fork after a parallel operation, before and after the import": """
theirs()
in_child(ours)
import gradquorum.torch
in_child(ours)
ours()
in_child(ours)
ours(), theirs()
""",
    "PyTorch works in a child if only we have used its threads": """
ours()
in_child(theirs, ours)
""",
    "threads that we start flush subnormal numbers if the program does": """
import gradquorum as gq
tiny = torch.from_numpy(np.full(1 << 20, 1e-40, np.float32))

def merge():
    accumulator = gq.SparseConditionalAccumulator("float32", (64_000, 16), num_threads=2)
    accumulator.apply_grad(np.arange(64_000)[::-1], np.ones((64_000, 16), np.float32))
    accumulator.take_grad(1)

if torch.set_flush_denormal(True):
    for work in ours, ours, merge:
        work()
        assert not (tiny * 2).numpy().view(np.int32).any()
        in_child()
""",
}


@pytest.mark.one_case
@pytest.mark.linux
@pytest.mark.parametrize("name", PROGRAMS)
def test_kernels_share_pytorchs_threads_safely(name):
    # An earlier test may have imported scikit-learn, which sets KMP_INIT_AT_FORK. See docs/install.md.
    environment = {key: value for key, value in os.environ.items() if not key.startswith(("OMP_", "GOMP_", "KMP_"))}
    command = [sys.executable, "-W", "ignore", "-c", PRELUDE + PROGRAMS[name]]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
