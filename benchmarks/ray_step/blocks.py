"""The names of systems and comparisons, and statistics of blocks. This module imports neither Ray nor PyTorch."""

from __future__ import annotations

import statistics
from typing import Any

from benchmarks.harness.measure import cell, digits
from benchmarks.harness.report import table

BARE, POOL = "bare actor", "pool"
LARGE, SMALL = "batches of 8,192", "batches of 256"

Block = dict[str, Any]
"""The measurements of a block of steps.

These are means per step, in seconds: `step`, the `phases` of a worker or of a pool's loop, and the `cpu` time of one
process per role. `gradients` is the mean number of gradients used, `bytes` is the mean size of a gradient, and `losses`
has the loss of every step.
"""


def name_of(num_required: int, num_workers: int, num_shards: int) -> str:
    return f"{num_required} of {num_workers} workers, {num_shards} shard{'s' * (num_shards > 1)}"


def medians(blocks: list[Block]) -> Block:
    """Return the median of each measurement except the losses."""
    return {
        key: medians([block[key] for block in blocks])
        if isinstance(first, dict)
        else statistics.median(block[key] for block in blocks)
        for key, first in blocks[0].items()
        if key != "losses"
    }


def relative_times(blocks: list[Block], others: list[Block]) -> list[float]:
    """Return the time per gradient used, relative to the other system's block in the same turn."""
    pairs = zip(blocks, others, strict=True)
    return [one["step"] / one["gradients"] / (other["step"] / other["gradients"]) for one, other in pairs]


def phases_table(systems: dict[str, list[Block]]) -> str:
    rows = []
    for name, blocks in systems.items():
        median = medians(blocks)
        parts = (", ".join(f"{part} {s * 1e3:.1f}" for part, s in median[key].items()) for key in ("phases", "cpu"))
        rows.append([name, digits(median["step"] * 1e3), cell(relative_times(blocks, systems[BARE])), *parts])
    return table(["system", "step, ms", "time per gradient / bare", "phases, ms", "CPU per step, ms"], rows)
