"""Run one comparison and print it as JSON. The systems take turns, and each turn is a block of steps."""

from __future__ import annotations

import argparse
import contextlib
import json
import warnings

from benchmarks.harness import tuning
from benchmarks.step.chief import Chief
from benchmarks.step.models import MODELS
from benchmarks.step.setup import OPTIMIZERS, WARM_UP, Comparison


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.step", description=__doc__)
    parser.add_argument("model", choices=MODELS)
    parser.add_argument("optimizer", choices=OPTIMIZERS)
    parser.add_argument("--stragglers", action="store_true", help="one gradient in ten takes 100 ms longer")
    parser.add_argument("--rows", type=int, help="rows per table (default: depends on the model)")
    parser.add_argument("--steps", type=int, default=20, help="timed steps per block")
    parser.add_argument("--blocks", type=int, default=5, help="timed blocks per system")
    parser.add_argument("--systems", nargs="+", metavar="NAME", help="run only these systems")
    given = parser.parse_args()
    tuning.tune_this_process()
    warnings.filterwarnings("ignore", "Sparse invariant checks")
    num_rows = given.rows or MODELS[given.model].NUM_ROWS
    comparison = Comparison(given.model, given.optimizer, given.stragglers, num_rows, WARM_UP + given.steps)
    with contextlib.ExitStack() as stack:
        systems = Chief(comparison, stack).systems()
        blocks = {name: [] for name in given.systems or systems}
        for block in range(1 + given.blocks):
            for name, results in blocks.items():
                results.append(systems[name](block))
    print(json.dumps({name: results[1:] for name, results in blocks.items()}))  # The first block was the warm-up.


if __name__ == "__main__":
    main()
