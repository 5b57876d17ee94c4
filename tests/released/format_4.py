"""The contents of `formats/4`: `Parameters` with `extra` and workers' positions.

``python -m tests.released.format_4 FOLDER`` writes such a folder. Its last part must be a key of `POSITIONS`.
"""

import math
import sys
from collections import Counter, deque
from pathlib import Path

import numpy as np

import gradquorum as gq
from gradquorum.tables import checkpoint

EXTRA = {"epoch": 2, "best": -math.inf, 7: (b"\xff", {1}), "seen": Counter("aab"), "last": deque([np.arange(3)], 2)}
POSITIONS = {
    "folder": [(0, 3), (1, 0), ("0", 2**40)],
    "encoded_names": [(0, 3), ("\udcff", 4), (-(2**2000), 5)],
    "job": [(0, 3), (2, 1)],
}
JOB = "0123456789abcdef"
"""The id of the job in the folder ``job``, which also has the number of workers."""


def make(expected_workers=None, **options):
    group = gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (3, 1))}, expected_workers=expected_workers)
    return gq.Parameters(group, gq.optim.SGD(1.0), **options)


def record(folder):
    with make(init=[[1.0], [2.0], [3.0]]) as params:
        params.extra = dict(EXTRA)
        params.save(folder)
    manifest = checkpoint.read_manifest(folder)
    manifest.positions, manifest.writer = POSITIONS[Path(folder).name], "tests/released/format_4.py"
    manifest.job, manifest.num_workers = (JOB, 3) if Path(folder).name == "job" else ("", None)
    with Path(folder, checkpoint.MANIFEST).open("wb") as file:
        checkpoint.write_manifest(file, manifest)


if __name__ == "__main__":
    record(sys.argv[1])
