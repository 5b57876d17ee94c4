"""A pool survives the events of a long run: a suspended chief, or a cleanup of the temporary folder."""

import os
import shutil
import signal
import subprocess

import pytest

import gradquorum as gq
from tests.pool.support import is_first_time
from tests.support import STRICT_PYTHON, TIMEOUT

pytestmark = pytest.mark.slow

STOPPED = """
import os, signal, threading, time, gradquorum as gq
chief = os.getpid()
def gradient_of(stops):
    from gradquorum.targets.server.client import session
    from gradquorum.targets import channel
    if stops:
        session.ANSWER_SECONDS = channel.ANSWER_SECONDS = 0.1
        session.session_of(address)._close_idle()  # The next connection has the short limit.
        os.kill(chief, signal.SIGSTOP)
        threading.Timer(3, os.kill, (chief, signal.SIGCONT)).start()
        time.sleep(0.1)
    return {"w": [1.0]}
with gq.Server() as server:
    address = server.address
    group = server.group({"w": gq.DenseSpec("float32", (1,))}, order="worker", max_per_worker=1)
    with gq.WorkerPool(group, 1) as pool:
        for step in pool.apply(gradient_of, [False, True, False], timeout=2.5):
            group.take(1)
print(pool.step, pool.stats()[0].restarts)
"""


def test_training_continues_after_the_chief_is_suspended_past_all_timeouts():
    done = subprocess.run([*STRICT_PYTHON, "-c", STOPPED], capture_output=True, text=True, timeout=TIMEOUT)
    assert done.stdout == "3 0\n", done.stderr


def test_worker_is_replaced_after_the_temporary_folder_was_cleaned(tmp_path):
    def gradient_of(dies):
        if dies and is_first_time(tmp_path, "death"):
            os.kill(os.getpid(), signal.SIGKILL)
        return {"w": [1.0]}

    with gq.Server() as server:
        group = server.group({"w": gq.DenseSpec("float32", (1,))}, order="worker", max_per_worker=1)
        with gq.WorkerPool(group, 1) as pool:
            for _ in pool.apply(gradient_of, [False, True], timeout=TIMEOUT):
                group.take(1)
                shutil.rmtree(os.path.dirname(server.address), ignore_errors=True)
    assert (pool.step, pool.stats()[0].restarts) == (2, 1)
