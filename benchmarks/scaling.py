"""An estimate of a pool's speed on a Ray cluster with one worker for each node, from costs measured on one machine.

The CPU time of each role for a large batch comes from the benchmark `pool_cost`, which has one shard. That of the calls
to further shards comes from `ray_step`. The stages of a step do not overlap, and nobody straggles.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.ray_step.blocks import SMALL, name_of
from benchmarks.report import table

RAY_STEPS = "benchmarks/results/ray_steps.json"
POOL_COST = "benchmarks/results/pool_cost.json"
NODES = (4, 16, 64)
HEAVIER = 30
"""The last row of the table is for a model that computes so many times as long as dlrm, on the same rows."""


class Size(NamedTuple):
    """The size of a large batch."""

    num_examples: int
    row_bytes: float
    """Its distinct rows with their ids. They travel twice: as a lookup, and as a gradient."""
    chief_bytes: float
    """The batch itself, the dense parameters and their gradient."""


SIZES = {"towers": Size(65536, 10.3e6, 2.36e6), "dlrm": Size(8192, 50.7e6, 7.09e6), "gru": Size(1024, 4.29e6, 0.622e6)}


class Node(NamedTuple):
    num_cores: int = 8
    gigabits: float = 10.0


class Costs(NamedTuple):
    """CPU seconds for one batch."""

    compute: float
    """The forward and backward pass of one process. Only this and `update` are divided among a node's cores."""
    update: float
    """The optimizer of one process."""
    worker: float
    """What a worker and its raylet spend beyond `compute`."""
    shard: float
    chief: float
    """With the coordinator."""
    call: float
    """At each end of a small call."""


def costs_of(model: str, pool_cost: dict[str, Any], ray_step: dict[str, Any]) -> Costs:
    """Return a model's costs, given the results of the two benchmarks."""
    measured = pool_cost["Ray"][f"{model},large"]
    alone = measured["alone"]
    pool = measured["pool"]
    compute = alone["chief"] - alone["optimizer"]
    return Costs(
        compute=compute,
        update=alone["optimizer"],
        worker=max(pool["worker"] - compute, 0) + pool["raylet"],
        shard=pool["shard"],
        chief=pool["chief"] + pool["coordinator"],
        call=ray_step[SMALL][name_of(2, 2, 1)]["cpu"]["shard"] / 5,  # It serves two lookups, two puts and an update.
    )


def stages(costs: Costs, size: Size, node: Node, num_nodes: int, num_shards: int) -> dict[str, float]:
    """Return the seconds of each stage of a step that has one batch for each node."""
    further_calls = 2 * (num_shards - 1) * costs.call
    row_bytes = 2 * size.row_bytes * num_nodes / min(num_shards, num_nodes)
    return {
        "workers": costs.compute / node.num_cores + costs.worker + further_calls,
        "shards": (costs.shard + further_calls) * num_nodes / num_shards,
        "chief": costs.chief * num_nodes + (num_shards - 1) * costs.call,
        "network": (row_bytes + size.chief_bytes * num_nodes) * 8 / (node.gigabits * 1e9),
    }


def fastest(costs: Costs, size: Size, node: Node, num_nodes: int) -> dict[str, float]:
    """Return the stages with the best number of shards, of which each needs a core."""
    each = (stages(costs, size, node, num_nodes, count + 1) for count in range(num_nodes * node.num_cores))
    return min(each, key=lambda seconds: sum(seconds.values()))


def speeds(costs: Costs, size: Size, node: Node, nodes: Sequence[int]) -> list[float]:
    """Return the examples a second of one process on one node, and then of each cluster."""
    alone = size.num_examples * node.num_cores / (costs.compute + costs.update)
    return [alone, *(size.num_examples * count / sum(fastest(costs, size, node, count).values()) for count in nodes)]


def describe(runs: dict[str, Any], node: Node, nodes: Sequence[int] = NODES) -> str:
    """Return the estimate in Markdown, given the stored runs by path."""
    measured = runs[POOL_COST]["questions"]["pool_cost"], runs[RAY_STEPS]["questions"]["ray_step"]
    models = {name: (costs_of(name, *measured), size) for name, size in SIZES.items()}
    costs, size = models["dlrm"]
    models[f"dlrm, computing {HEAVIER} times as long"] = costs._replace(compute=HEAVIER * costs.compute), size
    rows = []
    for name, (costs, size) in models.items():
        last = fastest(costs, size, node, nodes[-1])
        cells = [f"{float(f'{speed / 1e3:.2g}'):,g}" for speed in speeds(costs, size, node, nodes)]
        rows.append([name, f"{size.num_examples:,}", *cells, max(last, key=last.__getitem__)])
    heads = ["model", "batch", "one machine", *(f"{count} nodes" for count in nodes), f"longest stage at {nodes[-1]}"]
    return (
        f"Thousands of examples a second, with {node.num_cores} cores and {node.gigabits:g} Gbit/s for each node, and "
        f"the best number of shards:\n\n{table(heads, rows)}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scaling", description=__doc__)
    parser.add_argument("--nodes", type=int, nargs="+", default=NODES)
    parser.add_argument("--cores", type=int, default=Node().num_cores, help="of each node")
    parser.add_argument("--gigabits", type=float, default=Node().gigabits, help="a second, of each node's link")
    parser.add_argument(
        "--results",
        type=Path,
        metavar="FILE",
        help="written by `python -m benchmarks --only pool_cost ray_step --json FILE` (default: what the docs show)",
    )
    given = parser.parse_args()
    root = Path(__file__).parents[1]
    runs = {path: json.loads((given.results or root / path).read_text()) for path in (POOL_COST, RAY_STEPS)}
    print(describe(runs, Node(given.cores, given.gigabits), given.nodes))


if __name__ == "__main__":
    main()
