"""Run selected cases of the benchmark `ddp`."""

from __future__ import annotations

import argparse

from benchmarks.ddp.benchmark import NAMES, NUM_TURNS, compare
from benchmarks.ddp.cases import VARIANTS


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.ddp", description=__doc__)
    parser.add_argument("cases", nargs="+", metavar="CASE", choices=NAMES, help=", ".join(NAMES))
    parser.add_argument(
        "--variants", nargs="+", metavar="WAY", choices=VARIANTS, default=VARIANTS, help=", ".join(VARIANTS)
    )
    parser.add_argument("--turns", type=int, default=NUM_TURNS, help="turns per variant (default: %(default)s)")
    arguments = parser.parse_args()
    compare(arguments.cases, arguments.variants, arguments.turns).show()


if __name__ == "__main__":
    main()
