"""Run selected cases of the benchmark `dlrm`."""

from __future__ import annotations

import argparse
import dataclasses

from benchmarks.dlrm.benchmark import MIN_TURNS, SECONDS, compare
from benchmarks.dlrm.cases import CASES, VARIANTS


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.dlrm", description=__doc__)
    parser.add_argument("cases", nargs="+", metavar="CASE", choices=CASES, help=", ".join(CASES))
    parser.add_argument("--ranks", nargs="+", type=int, default=[1], help="numbers of ranks (default: one process)")
    parser.add_argument(
        "--variants", nargs="+", metavar="WAY", choices=VARIANTS, default=VARIANTS, help=", ".join(VARIANTS)
    )
    parser.add_argument("--rows", type=int, help="the most rows in a table")
    parser.add_argument("--turns", type=int, default=MIN_TURNS, help="the fewest turns (default: %(default)s)")
    parser.add_argument("--seconds", type=float, default=SECONDS, help="time per comparison (default: %(default)s)")
    arguments = parser.parse_args()
    cases = [CASES[name] for name in arguments.cases]
    if arguments.rows:
        cases = [dataclasses.replace(case, max_rows=arguments.rows) for case in cases]
    if not any(set(case.variants(count)) & set(arguments.variants) for case in cases for count in arguments.ranks):
        parser.error("these cases have none of these variants on this number of ranks")
    compare(cases, arguments.ranks, arguments.variants, arguments.turns, arguments.seconds).show()


if __name__ == "__main__":
    main()
