"""The manual's snippets about backup workers and servers, each embedded in a complete program."""

import contextlib
import tempfile
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import gradquorum as gq
from tests.manual import block
from tests.support import TIMEOUT


def test_chief_can_restart_a_worker_that_left():
    group = gq.AccumulatorGroup({"bias": gq.DenseSpec("float32", (1,))}, expected_workers=4, max_per_worker=1)
    started = []

    def work(index, last_step):
        with sync.worker(index) as worker:
            for step in worker:
                if step == last_step:
                    break
                worker.apply({"bias": [1.0]})

    def start_again(numbers):
        started.extend(numbers)
        works.extend(threads.submit(work, index, None) for index in numbers)

    with ThreadPoolExecutor(5) as threads, gq.SyncReplicas(group, 4, num_workers=4, update=lambda _: None) as sync:
        group.set_global_step(1990)
        works = [threads.submit(work, index, 1995 if index == 2 else None) for index in range(4)]
        with pytest.raises(gq.UnavailableError) as caught:
            sync.run(10, timeout=TIMEOUT)
        start_again(caught.value.left)
        group.wait_for_workers(4, timeout=TIMEOUT)
        sync.run(2000 - group.global_step, timeout=TIMEOUT)
        assert (group.global_step, started) == (2000, [2])
    assert [one.result(TIMEOUT) for one in works] == [None] * 5


@pytest.mark.linux
def test_cleanup_snippet_closes_the_old_accumulator_if_it_exists():
    with gq.Server() as server:
        names = {"gq": gq, "contextlib": contextlib, "address": server.address}
        exec(block("backups-end-old-round"), names)
        old = gq.SparseConditionalAccumulator("float32", shared_name="model", target=server.address)
        exec(block("backups-end-old-round"), names)
        with pytest.raises(gq.ClosedError):
            old.apply_grad([0], [[1.0]])


@pytest.mark.linux
@pytest.mark.slow
def test_clients_of_the_server_snippet_share_an_accumulator():
    def train(prompt):
        chief, worker = {}, {}
        exec(client, chief)
        exec(client, worker)
        with chief["acc"], worker["acc"]:
            worker["acc"].apply_grad([3], np.ones((1, 64), np.float32))
            taken.extend(chief["acc"].take_grad(1, timeout=TIMEOUT).indices)

    taken = []
    with tempfile.TemporaryDirectory() as folder:  # A socket's path must be short, so `tmp_path` is not used.
        server, client = (code.replace("/tmp/my-run", folder) for code in (block("server"), block("server-client")))
        exec(server, {"input": train})
    assert taken == [3]
