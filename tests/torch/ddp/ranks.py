"""Runs the scenarios and checks on several ranks. Each rank writes its errors to a JSON file.

Usage: python -m tests.torch.ddp.ranks NUM_RANKS PATTERN
"""

import contextlib
import datetime
import gc
import hashlib
import json
import logging
import os
import re
import sys
import traceback
import warnings
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from torch.utils._pytree import tree_map_only

import gradquorum.torch as gqt
from gradquorum.torch import patches
from gradquorum.torch.automatic import switch
from gradquorum.torch.ddp import agreement
from gradquorum.torch.nn import sparsify
from tests.torch.ddp.checks import CHECKS, gathered
from tests.torch.ddp.scenarios import SCENARIOS, Rank
from tests.torch.fewer_modules import FewerModules


def run_in(way, function):
    """Run a function in the given mode, and return the `Rank` and the function's result."""
    gqt.explain(clear=True)
    with gqt.enable(quiet=True) if way == "enabled" else contextlib.nullcontext():
        run = Rank(way)
        return run, function(run)


def record(way, function):
    """Return a program's results, and the (rank, tensor index) pairs that are bitwise identical to this rank's."""
    run, seen = run_in(way, function)
    state = run.model.state_dict()
    digests = gathered([hashlib.sha256(one.numpy().tobytes()).digest() for one in state.values()])
    same = {
        (rank, index)
        for rank, row in enumerate(digests)
        for index, one in enumerate(row)
        if one == digests[run.rank][index]
    }
    return tree_map_only(torch.Tensor, lambda one: one.detach().to_dense().clone(), (seen, state)), same


def compare(scenario):
    """Compare a scenario with plain DDP. Assert only after all runs, so that a failure blocks no other rank."""
    expected, identical = record("plain", scenario.function)
    results = [(way, *record(way, scenario.function), gqt.explain()) for way in scenario.ways]
    for way, seen, same, report in results:
        torch.testing.assert_close(seen, expected, rtol=1e-6, atol=1e-8, equal_nan=True, msg=f"{way}: {{}}".format)
        assert same >= identical, f"{way}: the ranks differ"
        if scenario.reason:
            assert scenario.reason in report.exchange.reason and scenario.reason in str(report), (way, report)
        if scenario.is_sparse:
            assert report.exchange.num_exchanges, (way, report)
            assert report.exchange.sent_bytes < report.exchange.dense_bytes or report.exchange.num_ranks == 1, way
            assert any(table.num_quick_steps for table in report.tables), (way, report)


def configure_process():
    """Use one thread, silence warnings, and treat the tests' small tables as large ones."""
    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    switch.LARGE = sparsify.SMALL_TABLE = 256
    patches.sys = FewerModules()
    # The ranks wake each other all the time. Under this policy, a thread that wakes does not preempt a running one.
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def work(rank, num_ranks, pattern):
    configure_process()
    store = dist.FileStore("store", num_ranks)
    dist.init_process_group(
        "gloo", store=store, rank=rank, world_size=num_ranks, timeout=datetime.timedelta(seconds=60)
    )
    gc.freeze()  # This speeds up the search for modules among all objects.
    tasks = {name: lambda one=one: compare(one) for name, one in SCENARIOS.items()}
    tasks |= {name: lambda one=one: [run_in(way, one) for way in ("class", "enabled")] for name, one in CHECKS.items()}
    errors = {}
    for name in filter(re.compile(pattern).search, tasks):
        agreement._num_offers[dist.group.WORLD] = 100 * len(errors)  # One scenario leaves the ranks' counts unequal.
        try:
            tasks[name]()
            errors[name] = None
        except (Exception, pytest.fail.Exception):
            errors[name] = traceback.format_exc()
        Path(f"{rank}.json").write_text(json.dumps(errors))
    dist.destroy_process_group()


if __name__ == "__main__":
    torch.multiprocessing.start_processes(work, (int(sys.argv[1]), sys.argv[2]), int(sys.argv[1]), start_method="fork")
