"""How fast is `model.fit` in examples/keras_wordnet.py vs. Keras's own gradient accumulation?"""

from __future__ import annotations

import contextlib
import importlib.util
import os
import re
import time
from multiprocessing.connection import Connection
from pathlib import Path

import numpy as np

from benchmarks import crew
from benchmarks.report import Figure, Options, Report, figures_tables
from benchmarks.variants import SETTLE_SECONDS, rotated

VARIANTS = {
    "keras": "Keras",
    "xla": "Keras, `jit_compile=True`",
    "stock": "the example, with stock operations",
    "ours": "the example",
}
WORDNET = Path("/usr/share/wordnet/data.noun")
BATCHES_PER_TURN = 16
CORNER = "accumulation"

Turns = dict[str, list[dict[str, float]]]
"""The measurements of each turn, by variant."""


def run(options: Options) -> Report:
    report = Report("Keras")
    if importlib.util.find_spec("tensorflow") is None or not WORDNET.exists():
        report.text.append("skipped: it needs wordnet-base, and TensorFlow, which make bench RIVALS=1 installs\n")
        return report
    report.data = measure(1 if options.quick else 5)
    report.figures = figures(report.data)
    report.text.append(figures_tables(report.figures))
    return report


def measure(num_turns: int) -> Turns:
    """Train each variant in its own process, so that it has its own peak memory."""
    turns: Turns = {variant: [] for variant in VARIANTS}
    with contextlib.ExitStack() as stack:
        connections = {}
        for variant in VARIANTS:
            process, connections[variant] = crew.start(_work, variant)
            stack.callback(crew.end, process, connections[variant])
        for connection in connections.values():
            crew.receive(connection)  # The first turn traces and compiles the step, and does not count.
        for count in range(num_turns):
            for variant in rotated(list(VARIANTS), count):
                time.sleep(SETTLE_SECONDS)
                connections[variant].send("turn")
                turns[variant].append(crew.receive(connections[variant]))
    return turns


def figures(turns: Turns) -> list[Figure]:
    seconds = {variant: np.array([turn["seconds"] for turn in turns[variant]]) for variant in VARIANTS}
    result = []
    for variant, row in VARIANTS.items():
        last = turns[variant][-1]
        np.testing.assert_allclose(last["loss"], turns["keras"][-1]["loss"], 1e-3, err_msg=f"{row}: the loss differs")
        result += [
            Figure.of("batch, ms", (1e3 * seconds[variant]).tolist(), row, CORNER),
            Figure("peak memory, MB", last["peak_bytes"] / 1e6, None, row, CORNER),
        ]
        if variant != "ours":
            result.append(
                Figure.of("the example's speedup", (seconds[variant] / seconds["ours"]).tolist(), row, CORNER)
            )
    return result


def _work(connection: Connection, variant: str) -> None:
    os.environ.update(TF_CPP_MIN_LOG_LEVEL="3", CUDA_VISIBLE_DEVICES="-1", KERAS_BACKEND="tensorflow")
    from benchmarks import keras_fit
    from examples import keras_wordnet

    ids, categories = keras_wordnet.read_nouns(WORDNET)
    model = keras_fit.model_of(variant, keras_wordnet.ROWS)
    size = BATCHES_PER_TURN * keras_wordnet.BATCH_SIZE
    for start in range(0, len(ids), size):
        turn = keras_fit.timed_fit(model, ids[start : start + size], categories[start : start + size])
        connection.send(turn | {"peak_bytes": _peak_bytes()})
        if connection.recv() is None:
            return


def _peak_bytes() -> int:
    # `getrusage` would include the size of the parent process.
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])
