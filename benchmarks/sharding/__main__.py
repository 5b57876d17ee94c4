"""Run selected cases of the benchmark `sharding`."""

from __future__ import annotations

import argparse
import dataclasses

from benchmarks.sharding.benchmark import NUM_TURNS, compare
from benchmarks.sharding.cases import CASES, RANKS, VARIANTS, ShardingCase


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.sharding", description=__doc__)
    parser.add_argument("cases", nargs="+", metavar="CASE", choices=CASES, help=", ".join(CASES))
    parser.add_argument("--ranks", nargs="+", type=int, default=RANKS, help="numbers of ranks (default: %(default)s)")
    parser.add_argument(
        "--variants", nargs="+", metavar="WAY", choices=VARIANTS, default=VARIANTS, help=", ".join(VARIANTS)
    )
    parser.add_argument("--rows", type=int, default=ShardingCase.num_rows, help="rows per table, a multiple of 1,000")
    parser.add_argument("--turns", type=int, default=NUM_TURNS, help="turns per variant (default: %(default)s)")
    arguments = parser.parse_args()
    cases = [dataclasses.replace(CASES[name], num_rows=arguments.rows) for name in arguments.cases]
    compare(cases, arguments.ranks, arguments.variants, arguments.turns).show()


if __name__ == "__main__":
    main()
