"""The names of systems and comparisons, and the medians of blocks. Imports neither Ray nor PyTorch."""

from __future__ import annotations

import statistics
from typing import Any

from benchmarks.measure import cell, digits
from benchmarks.report import table

BARE, POOL = "bare actor", "pool"
LARGE, SMALL = "batches of 8,192", "batches of 256"

Block = dict[str, Any]
"""Means for a step: `step`, the `phases` of a worker or a pool's loop, and the `cpu` of one process of each role, in
seconds; `gradients` used; `bytes` in a gradient. Also the `losses` of all steps."""


def name_of(num_required: int, num_workers: int, num_shards: int) -> str:
    return f"{num_required} of {num_workers} workers, {num_shards} shard{'s' * (num_shards > 1)}"


def medians(blocks: list[Block]) -> Block:
    """Return the median of each figure but the losses."""
    return {
        key: medians([block[key] for block in blocks])
        if isinstance(first, dict)
        else statistics.median(block[key] for block in blocks)
        for key, first in blocks[0].items()
        if key != "losses"
    }


def relative_times(blocks: list[Block], others: list[Block]) -> list[float]:
    """Return the time for each gradient used, divided by that of the other system's block in the same turn."""
    pairs = zip(blocks, others, strict=True)
    return [one["step"] / one["gradients"] / (other["step"] / other["gradients"]) for one, other in pairs]


def phases_table(systems: dict[str, list[Block]]) -> str:
    rows = []
    for name, blocks in systems.items():
        median = medians(blocks)
        parts = (", ".join(f"{part} {s * 1e3:.1f}" for part, s in median[key].items()) for key in ("phases", "cpu"))
        rows.append([name, digits(median["step"] * 1e3), cell(relative_times(blocks, systems[BARE])), *parts])
    return table(["system", "ms a step", "time a gradient / bare", "phases, ms", "CPU a step, ms"], rows)
