"""A model of the synchronous step of `gq.Parameters` on a Ray cluster, with the costs measured on one machine.

It counts each process's calls and bytes in a step. The CPU time of a call and of a byte comes from the benchmark
`ray_step`, with one shard at two sizes of batch. The stages of a step do not overlap, and nobody straggles.
"""

from __future__ import annotations

import argparse
import json
import math
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.measure import digits
from benchmarks.ray_step.blocks import LARGE, SMALL, name_of
from benchmarks.report import table

RESULTS = "benchmarks/results/ray_steps.json"
WORKERS = (10, 100, 1000)
GIGABITS = 10.0
MARK_BYTES = 200
"""For each worker, in the coordinator's call that updates a shard."""


class Load(NamedTuple):
    num_workers: int
    num_shards: int
    num_bytes: float
    """In a worker's gradient, and as many in its lookup."""

    def calls(self) -> dict[str, int]:
        """Return the calls that one process of each role makes or serves in a step."""
        workers, shards = self.num_workers, self.num_shards
        return {
            "worker": 2 * shards + 2,  # lookup and put; offer and wait_published
            "shard": 2 * workers + 1,  # lookup and put; update
            "coordinator": 2 * workers + shards + 1,
            "chief": 1,  # update
        }

    def row_bytes(self) -> dict[str, float]:
        """Return the bytes of rows that one process sends and receives in a step, for the roles that see any."""
        return {"worker": 2 * self.num_bytes, "shard": 2 * self.num_bytes * self.num_workers / self.num_shards}


class Cost(NamedTuple):
    """A role's CPU seconds. Those of a byte include a worker's arithmetic, and a shard's merge and optimizer."""

    call: float
    byte: float


def fit(measured: dict[str, Any]) -> dict[str, Cost]:
    """Return the costs that give each role's measured CPU time with one shard."""
    small, large = (measured[batches][name_of(2, 2, 1)] for batches in (SMALL, LARGE))
    light, heavy = Load(2, 1, small["bytes"]), Load(2, 1, large["bytes"])
    costs = {}
    for role, calls in light.calls().items():
        few, many = light.row_bytes().get(role, 0), heavy.row_bytes().get(role, 0)
        byte = (large["cpu"][role] - small["cpu"][role]) / (many - few) if many else 0.0
        costs[role] = Cost((small["cpu"][role] - few * byte) / calls, byte)
    return costs


def stages(load: Load, costs: dict[str, Cost], gigabits: float, num_cores: float = math.inf) -> dict[str, float]:
    """Return the seconds of each stage of a step. A process uses at most one of the cores, and has its own link."""
    calls, row_bytes = load.calls(), load.row_bytes()
    seconds = {}
    for role, cost in costs.items():
        num_processes = {"worker": load.num_workers, "shard": load.num_shards}.get(role, 1)
        cpu = calls[role] * cost.call + row_bytes.get(role, 0) * cost.byte
        seconds[role] = cpu * max(1, num_processes / num_cores)
    marks = MARK_BYTES * load.num_workers * load.num_shards
    return seconds | {"network": (max(row_bytes.values()) + marks) * 8 / (gigabits * 1e9)}


def check(measured: dict[str, Any], num_cores: int) -> dict[int, list[float]]:
    """Return the model's time of a step over the measured one, by number of shards, for small and large batches."""
    costs, ratios = fit(measured), {}
    for num_shards in (1, 2):
        runs = (measured[batches][name_of(2, 2, num_shards)] for batches in (SMALL, LARGE))
        ratios[num_shards] = [
            sum(stages(Load(2, num_shards, run["bytes"]), costs, math.inf, num_cores).values()) / run["step"]
            for run in runs
        ]
    return ratios


def fastest(num_workers: int, num_bytes: float, costs: dict[str, Cost], gigabits: float) -> Load:
    """Return the load with the power of two of shards that makes a step shortest."""
    loads = (Load(num_workers, 2**power, num_bytes) for power in range(num_workers.bit_length()))
    return min(loads, key=lambda load: sum(stages(load, costs, gigabits).values()))


def describe(measured: dict[str, Any], num_cores: int, gigabits: float = GIGABITS, workers: Any = WORKERS) -> str:
    """Return the table of the model and its check, in Markdown."""
    costs, num_bytes, rows = fit(measured), measured[LARGE][name_of(2, 2, 1)]["bytes"], []
    for num_workers in workers:
        load = fastest(num_workers, num_bytes, costs, gigabits)
        seconds = stages(load, costs, gigabits)
        step, limit = sum(seconds.values()), max(seconds, key=seconds.__getitem__)
        share = f"{limit}, {seconds[limit] / step:.0%}"
        rows.append([f"{num_workers:,}", str(load.num_shards), digits(step * 1e3), share])
    one, two = (" and ".join(f"{ratio:.2f}" for ratio in pair) for pair in check(measured, num_cores).values())
    return (
        f"With gradients of {num_bytes / 1e6:.1f} MB, {gigabits:g} Gbit/s links and the best number of shards:\n\n"
        f"{table(['workers', 'shards', 'step, ms', 'longest stage'], rows)}\n"
        f"On the benchmark's machine, with small and large batches, the model gives {one} times the measured step\n"
        f"for one shard, and {two} for two, which were not fitted.\n"
    )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.scaling", description=__doc__)
    parser.add_argument("--workers", type=int, nargs="+", default=WORKERS)
    parser.add_argument("--gigabits", type=float, default=GIGABITS, help="a second, of each process's link")
    parser.add_argument(
        "--results",
        type=Path,
        default=Path(__file__).parents[1] / RESULTS,
        metavar="FILE",
        help="written by `python -m benchmarks --only ray_step --json FILE` (default: the run that the docs show)",
    )
    given = parser.parse_args()
    run = json.loads(given.results.read_text())
    measured = run["questions"]["ray_step"]
    rows = [[role, digits(cost.call * 1e3), digits(cost.byte * 1e9)] for role, cost in fit(measured).items()]
    print(table(["CPU time", "ms a call", "ms a MB"], rows))
    print(describe(measured, run["environment"]["num_cpus"], given.gigabits, given.workers))


if __name__ == "__main__":
    main()
