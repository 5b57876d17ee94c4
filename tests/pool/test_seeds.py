"""Where a pool's workers get their seeds: for the random generators, and for `hash`."""

import random

import numpy as np
import pytest

import gradquorum as gq
from tests.interpreters import run_python

pytestmark = [pytest.mark.usefixtures("by_value"), pytest.mark.linux]
MEMBERS = {"bias": gq.DenseSpec("float32", (1,))}


def draws(server, num_workers=0):
    with (
        server.group(MEMBERS, order="worker", max_per_worker=1) as group,
        gq.WorkerPool(group, num_workers, batches_per_step=3) as pool,
    ):
        return next(pool.apply(lambda batch: ({}, (np.random.random(), random.random())), range(3))).outputs


def test_default_seed_comes_from_numpys_generator(server):
    np.random.seed(1)
    first_epoch, second_epoch = draws(server), draws(server)
    np.random.seed(2)
    assert np.unique([first_epoch, second_epoch, draws(server)]).size == 18
    np.random.seed(1)
    assert [draws(server, 2), draws(server)] == [first_epoch, second_epoch]


HASHING = """
import os
import gradquorum as gq

os.environ["PYTHONHASHSEED"] = "42"  # Many functions that "seed everything" do this, without any effect on `hash`.
with gq.Server() as server:
    group = server.group({"bias": gq.DenseSpec("float32", (1,))}, order="worker", max_per_worker=1)
    with gq.WorkerPool(group, 1) as pool:
        print(next(pool.apply(lambda word: ({}, hash(word)), ["cat"])).outputs == [hash("cat")])
"""


@pytest.mark.slow
def test_workers_hash_like_a_chief_that_started_with_a_hash_seed():
    assert run_python("-c", HASHING, variables={"PYTHONHASHSEED": 7}).stdout == "True\n"
