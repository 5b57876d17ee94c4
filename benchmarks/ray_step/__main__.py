"""Run one comparison on a new local Ray cluster. The systems take turns, and each turn is a block of steps."""

from __future__ import annotations

import argparse
import contextlib
import json

from benchmarks.ray_step.blocks import BARE, POOL, name_of, phases_table
from benchmarks.ray_step.chief import Chief
from benchmarks.ray_step.pool import with_pool
from benchmarks.step.models import Towers
from benchmarks.step.setup import WARM_UP, Comparison
from gradquorum.ray import local_cluster


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.ray_step", description=__doc__)
    parser.add_argument("--batch", type=int, default=Towers.BATCH_SIZE, help="batch size per worker, up to the default")
    parser.add_argument("--shards", type=int, nargs="*", default=[1], help="shard counts to run `SyncReplicas` with")
    parser.add_argument(
        "--stragglers", action="store_true", help="three workers; one gradient in ten takes 100 ms longer"
    )
    parser.add_argument("--rows", type=int, default=Towers.NUM_ROWS, help="rows per table")
    parser.add_argument("--steps", type=int, default=20, help="timed steps per block")
    parser.add_argument("--blocks", type=int, default=5, help="timed blocks per system")
    parser.add_argument("--json", action="store_true", help="print all blocks instead of their medians")
    parser.add_argument("--memory", action="store_true", help="print resident bytes as JSON instead of timing")
    given = parser.parse_args()
    if given.batch > Towers.BATCH_SIZE:
        parser.error(f"--batch: expected at most {Towers.BATCH_SIZE}, got {given.batch}")
    return given


def main() -> None:
    given = parse()
    comparison = Comparison("towers", "adagrad", given.stragglers, given.rows, WARM_UP + given.steps + 1)
    with local_cluster(num_cpus=2, object_store_memory=1 << 30), contextlib.ExitStack() as stack:
        chief = Chief(comparison, given.batch, stack)
        if given.memory:
            print(json.dumps(chief.memory(given.shards[0])))
            return
        systems = {BARE: chief.with_bare()}
        if not given.stragglers:  # Delays are assigned by worker index, and a pool's workers have no index.
            systems[POOL] = with_pool(comparison, given.batch, stack)
        for num_shards in given.shards:
            for num_required in range(2, comparison.num_workers + 1):
                name = name_of(num_required, comparison.num_workers, num_shards)
                systems[name] = chief.with_parameters(num_required, num_shards)
        turns = [{name: run(block) for name, run in systems.items()} for block in range(1 + given.blocks)]
    blocks = {name: [turn[name] for turn in turns[1:]] for name in systems}  # The first turn was the warm-up.
    print(json.dumps(blocks) if given.json else phases_table(blocks))


if __name__ == "__main__":
    main()
