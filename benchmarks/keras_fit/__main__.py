"""Time some cases of the Keras benchmark, and print their tables."""

import argparse

from benchmarks.harness.report import figures_tables
from benchmarks.keras_fit.benchmark import figures_of, measure
from benchmarks.keras_fit.cases import CASES

if __name__ == "__main__":
    cases = {case.name: case for case in CASES}
    parser = argparse.ArgumentParser(prog="python -m benchmarks.keras_fit", description=__doc__)
    parser.add_argument("names", nargs="+", choices=cases, metavar="NAME", help="; ".join(map(repr, cases)))
    parser.add_argument("--quick", action="store_true", help="run only a few steps")
    arguments = parser.parse_args()
    print(figures_tables(figures_of(measure([cases[name] for name in arguments.names], quick=arguments.quick))))
