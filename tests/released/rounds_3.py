"""The contents of `formats/3/rounds`: a group with positions, weights and metrics, as a file and as a server's journal.

``python -m tests.released.rounds_3 FOLDER`` writes such a folder.
"""

import math
import shutil
import sys
import tempfile
from pathlib import Path

import gradquorum as gq

MEMBERS = {"bias": gq.DenseSpec("float64", (1,), "MEAN_BY_WEIGHT")}


def make(**place):
    return gq.AccumulatorGroup(MEMBERS, expected_workers=2, max_per_worker=3, **place)


def fill(group):
    first = group.worker(0)
    first.apply({"bias": [1.0]})
    group.take(1)
    group.publish()
    first.begin()
    first.apply({"bias": [1.0]}, weight=3, metrics={"loss": 2.0, "worst": -math.inf})
    with group.worker("é") as second:
        second.apply({"bias": [5.0]}, metrics={"loss": 6.0})
    first.apply({"bias": [2.0]}, weight=4)


def check(group):
    assert [group.worker(name).position for name in (0, "é")] == [3, 1]
    state = group.state_dict()
    gradients = group.take(3, timeout=0)
    assert (gradients["bias"].tolist(), gradients.weight) == ([2.0], 8.0)
    assert gradients.metrics == {"loss": 3.0, "worst": -math.inf}
    group.load_state_dict(state)
    group.discard()
    assert [group.worker(name).position for name in (0, "é")] == [1, 0]


def record(folder):
    with tempfile.TemporaryDirectory() as scratch, gq.Server(checkpoint=scratch, checkpoint_every=0) as server:
        group = make(shared_name="group", target=server.address)
        fill(group)
        shutil.copytree(scratch, Path(folder, "server"), ignore=shutil.ignore_patterns("*lock*"))
        group.save(Path(folder, "group.safetensors"))


if __name__ == "__main__":
    record(sys.argv[1])
