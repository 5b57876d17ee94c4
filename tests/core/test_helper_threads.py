"""The threads that the native engine starts."""

import os
import subprocess
import sys

import pytest

from gradquorum.core.engine import available_engines

BOUND = """
import os, threading, time
import numpy as np
import gradquorum as gq

acc = gq.SparseConditionalAccumulator("float32", (100_000, 64), num_threads=2)
before = set(os.listdir("/proc/self/task"))

def work():
    os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})
    acc.apply_grad(np.arange(100_000), np.ones((100_000, 64), np.float32))

worker = threading.Thread(target=work)
worker.start()
worker.join()
until = time.monotonic() + 30
cores = []
while cores != [os.sched_getaffinity(0)] and time.monotonic() < until:  # the threads have only just begun or ended
    time.sleep(0.01)
    cores = [os.sched_getaffinity(int(task)) for task in set(os.listdir("/proc/self/task")) - before]
print(cores == [os.sched_getaffinity(0)])
"""


@pytest.mark.linux
@pytest.mark.slow
@pytest.mark.skipif("native" not in available_engines(), reason="the reference engine starts none")
@pytest.mark.skipif(
    not hasattr(os, "sched_getaffinity") or len(os.sched_getaffinity(0)) < 2, reason="nothing to be bound to"
)
def test_helper_started_by_a_pinned_thread_gets_the_main_threads_affinity():
    done = subprocess.run([sys.executable, "-c", BOUND], capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "True\n", "")
