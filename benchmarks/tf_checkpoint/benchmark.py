"""How much longer does `tf.train.Checkpoint` take to save a model that holds data, once gradquorum is imported?"""

from __future__ import annotations

import contextlib
import gc
import importlib.util
import os
import tempfile
import time
from multiprocessing.connection import Connection
from types import SimpleNamespace

import numpy as np

from benchmarks.harness import crew
from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.harness.variants import rotated

PLAIN = "without gradquorum"
VARIANTS = PLAIN, "no accumulator", "an accumulator in the model", "an accumulator outside the model"
SIZES = (6_040, 165), (19_100, 522)
"""The number and the length of the users' histories: as in MovieLens-1M, and with ten times as many ids."""
CORNER = "extra time of a save, ms"

Turns = dict[str, list[dict[str, float]]]
"""For each variant and turn, the seconds that each model's save took."""


def run(options: Options) -> Report:
    report = Report("TensorFlow checkpoints")
    if importlib.util.find_spec("tensorflow") is None:
        report.text.append("skipped: it needs TensorFlow, which make bench RIVALS=1 installs\n")
        return report
    report.data = measure(SIZES[:1] if options.quick else SIZES, 1 if options.quick else 5)
    report.figures = figures(report.data)
    report.text.append(figures_tables(report.figures))
    return report


def measure(sizes: tuple[tuple[int, int], ...], num_turns: int) -> Turns:
    """Save in one process for each variant, because importing gradquorum cannot be undone."""
    turns: Turns = {variant: [] for variant in VARIANTS}
    with contextlib.ExitStack() as stack:
        connections = {}
        for variant in VARIANTS:
            process, connections[variant] = crew.start(_work, variant, sizes)
            stack.callback(crew.end, process, connections[variant])
        for connection in connections.values():
            crew.receive(connection)  # The first turn does not count.
        for count in range(num_turns):
            for variant in rotated(list(VARIANTS), count):
                connections[variant].send("turn")
                turns[variant].append(crew.receive(connections[variant]))
    return turns


def figures(turns: Turns) -> list[Figure]:
    result = []
    for variant in VARIANTS[1:]:
        for model in turns[PLAIN][0]:
            pairs = zip(turns[variant], turns[PLAIN], strict=True)
            result.append(
                Figure.of(model, [1e3 * (ours[model] - plain[model]) for ours, plain in pairs], variant, CORNER)
            )
    return result


def speedups(turns: Turns) -> list[Figure]:
    """Divide the time of a save without gradquorum by each variant's, within each turn."""
    result = []
    for variant in VARIANTS[1:]:
        for model in turns[PLAIN][0]:
            pairs = zip(turns[variant], turns[PLAIN], strict=True)
            result.append(Figure.of(model, [plain[model] / ours[model] for ours, plain in pairs], variant, "speedup"))
    return result


def _work(connection: Connection, variant: str, sizes: tuple[tuple[int, int], ...]) -> None:
    os.environ.update(TF_CPP_MIN_LOG_LEVEL="3", CUDA_VISIBLE_DEVICES="-1", KERAS_BACKEND="tensorflow")
    import tensorflow as tf

    if variant != PLAIN:
        import gradquorum.tensorflow as gqtf

    checkpoints, outside = {}, []
    items = list(np.arange(3_706))
    for num_users, length in sizes:
        histories = [items[user % 3_000 :][:length] for user in range(num_users)]
        module, layer = tf.Module(), tf.keras.layers.Layer()
        module.data, layer.histories = SimpleNamespace(histories=histories), [[] for _ in histories]
        for tracked, history in zip(layer.histories, histories, strict=True):
            list.extend(tracked, history)  # Keras would inspect each id, which takes minutes.
        for name, model in ("`tf.Module`", module), ("Keras", layer):
            model.weight = tf.Variable(1.0)
            if variant.startswith("an accumulator"):
                model.queues = []  # The search goes by name, so it meets the histories first.
                place = model.queues if variant == "an accumulator in the model" else outside
                place.append(gqtf.SparseConditionalAccumulator(tf.float32, (1, 1)))
            checkpoints[f"{name}, {num_users * length / 1e6:.0f} million ids"] = tf.train.Checkpoint(model=model)
    gc.collect()
    with tempfile.TemporaryDirectory() as folder:
        while True:
            seconds = {}
            for name, checkpoint in checkpoints.items():
                start = time.perf_counter()
                checkpoint.save(f"{folder}/model")
                seconds[name] = time.perf_counter() - start
            connection.send(seconds)
            if connection.recv() is None:
                return
