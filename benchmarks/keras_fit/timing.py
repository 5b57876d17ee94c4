"""Trains the variants of a case in alternating turns, each in its own process."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from multiprocessing.connection import Connection
from typing import Any
from unittest import mock

from benchmarks.harness import crew, tuning
from benchmarks.harness.variants import OURS, SETTLE_SECONDS, TUNED, rotated
from benchmarks.keras_fit.cases import VARIANTS, Case, Dataset, dataset_of, turns_of

Run = dict[str, Any]
"""The `steps` and `seconds` of each turn, `total_seconds` and `peak_bytes`. A training run adds held-out metrics."""
Runs = dict[str, Run]
"""The runs of one case, by variant."""


def variables(variant: str, tunes_ours: bool = False) -> dict[str, str]:
    """Return the environment of a variant. No variant inherits a tuning of memory from this process."""
    result = tuning.variables(is_tuned=False)
    result |= {"TF_CPP_MIN_LOG_LEVEL": "3", "CUDA_VISIBLE_DEVICES": "-1", "KERAS_BACKEND": "tensorflow"}
    if variant == TUNED or (variant == OURS and tunes_ours):
        result |= tuning.MALLOC
    return result


def compare(case: Case, *, quick: bool) -> Runs:
    """Train once with each variant. The processes build their models concurrently, which is not timed."""
    runs: Runs = {variant: {"steps": turns_of(case, variant, quick=quick), "seconds": []} for variant in VARIANTS}
    with contextlib.ExitStack() as stack:
        connections = {}
        for variant, run in runs.items():
            dataset = dataset_of(case, sum(run["steps"]))
            with mock.patch.dict(os.environ, variables(variant, case.tunes_ours), clear=True):
                process, connections[variant] = crew.start(_work, case, variant, dataset)
            stack.callback(crew.end, process, connections[variant])
        for connection in connections.values():
            crew.receive(connection)

        for count in range(len(runs[TUNED]["steps"])):
            for variant in rotated(VARIANTS, count):
                run = runs[variant]
                run["seconds"].append(_turn(connections[variant], run["steps"][count]))
        for variant, run in runs.items():
            run["total_seconds"] = sum(run["seconds"]) + _turn(connections[variant], 0)
            run.update(crew.receive(connections[variant]))
    return runs


def _turn(connection: Connection, num_steps: int) -> float:
    time.sleep(SETTLE_SECONDS)
    connection.send(num_steps)
    return crew.receive(connection)


def _work(connection: Connection, case: Case, variant: str, dataset: Dataset) -> None:
    sys.dont_write_bytecode = False  # Otherwise each process might compile all of TensorFlow's source again.
    from benchmarks.keras_fit.training import train

    train(connection, case, variant, dataset)
    connection.recv()  # Exiting now would take CPU time from another variant's last turn.
