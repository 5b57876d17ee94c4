"""One comparison, on a Ray cluster of its own: the systems take turns in blocks of steps."""

from __future__ import annotations

import argparse
import contextlib
import json

from benchmarks.ray_step.blocks import BARE, POOL, name_of, phases_table
from benchmarks.ray_step.chief import Chief
from benchmarks.ray_step.pool import with_pool
from benchmarks.step.models import Towers
from benchmarks.step.setup import WARM_UP, Comparison
from gradquorum.targets.ray.local_cluster import local_cluster


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.ray_step", description=__doc__)
    parser.add_argument("--batch", type=int, default=Towers.BATCH_SIZE, help="of a worker; at most the default")
    parser.add_argument("--shards", type=int, nargs="*", default=[1], help="a `SyncReplicas` for each number")
    parser.add_argument(
        "--stragglers", action="store_true", help="three workers; one gradient in ten takes 100 ms longer"
    )
    parser.add_argument("--rows", type=int, default=Towers.NUM_ROWS, help="of each table")
    parser.add_argument("--steps", type=int, default=20, help="timed ones in a block")
    parser.add_argument("--blocks", type=int, default=5, help="timed ones of each system")
    parser.add_argument("--json", action="store_true", help="print all blocks in place of their medians")
    parser.add_argument("--memory", action="store_true", help="time nothing; print resident bytes as JSON")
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
        if not given.stragglers:  # their delays belong to numbered workers, which a pool does not have
            systems[POOL] = with_pool(comparison, given.batch, stack)
        for num_shards in given.shards:
            for num_required in range(2, comparison.num_workers + 1):
                name = name_of(num_required, comparison.num_workers, num_shards)
                systems[name] = chief.with_parameters(num_required, num_shards)
        turns = [{name: run(block) for name, run in systems.items()} for block in range(1 + given.blocks)]
    blocks = {name: [turn[name] for turn in turns[1:]] for name in systems}  # the first has warmed up
    print(json.dumps(blocks) if given.json else phases_table(blocks))


if __name__ == "__main__":
    main()
