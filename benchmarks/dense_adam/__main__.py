"""Time each model's variants in interleaved turns, and print the seconds per step as JSON."""

import argparse
import json

from benchmarks.dense_adam.benchmark import EVALUATIONS
from benchmarks.dense_adam.models import PROGRAMS
from benchmarks.dense_adam.timing import compare, compare_lookups
from benchmarks.harness import tuning

if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.dense_adam", description=__doc__)
    parser.add_argument("words", nargs="*", default=[""], help="run only models whose name contains one of these")
    parser.add_argument("--turns", type=int, default=5)
    arguments = parser.parse_args()
    tuning.tune_this_process()
    names = [name for name in (*PROGRAMS, *EVALUATIONS) if any(word in name for word in arguments.words)]
    with tuning.process(is_tuned=False) as process:
        seconds = {name: compare(name, arguments.turns, process) for name in names if name in PROGRAMS}
    seconds |= {name: compare_lookups(EVALUATIONS[name], arguments.turns) for name in names if name in EVALUATIONS}
    print(json.dumps(seconds))
