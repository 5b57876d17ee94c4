"""Handles that are passed to child processes, or copied by a fork."""

import signal
import subprocess
import sys

import pytest

import gradquorum as gq
from tests.support import TIMEOUT, assert_rows, wait_until
from tests.targets.server import children
from tests.targets.server.running import exit_code, hear, start, start_connected


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
@pytest.mark.parametrize("here", ["of the server", "over the socket"])
def test_handle_passed_to_a_child_refers_to_the_same_accumulator(server, method, here):
    target = server if here == "of the server" else server.address
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), target=target)
    processes = [start(children.apply_once, acc, value, method=method) for value in (1.0, 3.0)]
    assert [exit_code(process) for process in processes] == [0, 0]
    assert_rows(acc.take_grad(2, timeout=0), [3], [2.0])


@pytest.mark.parametrize("own_server", [False, True])
def test_child_threads_can_use_handles_after_the_target_function_returns(server, own_server):
    process, connection = start_connected(children.apply_in_a_late_thread, None if own_server else server.address)
    assert hear(connection) is True
    assert exit_code(process) == 0


FORK_WHILE_CONNECTING = """
import os, signal, sys, threading
import gradquorum as gq
from gradquorum.targets.channel import Channel

connecting, forked, authenticate = threading.Event(), threading.Event(), Channel.authenticate

def show_key_later(channel, key):
    connecting.set()
    assert forked.wait(60)
    authenticate(channel, key)

Channel.authenticate = show_key_later
thread = threading.Thread(target=lambda: gq.attach("emb", sys.argv[1]).apply_grad([0], [[1.0]], worker="w"))
thread.start()
assert connecting.wait(60)
if os.fork() == 0:
    os.read(0, 1)  # until the test lets go
    os._exit(0)
forked.set()
thread.join()
print("applied", flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""


def test_worker_death_is_detected_after_a_fork_during_connect(tmp_path):
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK_WHILE_CONNECTING]
    with gq.Server(tmp_path / "server") as server:
        acc = server.accumulator("float32", (5, 1), "emb")
        with subprocess.Popen([*command, server.address], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
            assert process.stdout.readline() == b"applied\n"
            assert process.wait(TIMEOUT) == -signal.SIGKILL
            wait_until(lambda: acc.num_workers == 0, "the worker to leave")  # Its forked child is still alive.
