"""Run the benchmark `trainers` for selected libraries."""

from __future__ import annotations

import argparse

from benchmarks.trainers.benchmark import NUM_RUNS, compare_libraries
from benchmarks.trainers.programs import EVERY_PROGRAM


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.trainers", description=__doc__)
    parser.add_argument("libraries", nargs="+", metavar="LIBRARY", choices=EVERY_PROGRAM, help=", ".join(EVERY_PROGRAM))
    parser.add_argument("--runs", type=int, default=NUM_RUNS, help="runs of tuned and ours (default: %(default)s)")
    arguments = parser.parse_args()
    compare_libraries(arguments.libraries, arguments.runs).show()


if __name__ == "__main__":
    main()
