"""Run selected cases of the benchmark `overhead`."""

from __future__ import annotations

import argparse

from benchmarks.overhead.benchmark import CASES, compare


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.overhead", description=__doc__)
    parser.add_argument("cases", nargs="+", metavar="CASE", choices=CASES, help=", ".join(CASES))
    parser.add_argument("--quick", action="store_true", help="use fewer repetitions")
    arguments = parser.parse_args()
    compare(arguments.cases, quick=arguments.quick).show()


if __name__ == "__main__":
    main()
