"""How fast is a whole step of `SyncReplicasOptimizer` on a parameter server, beside TensorFlow's own class?"""

from __future__ import annotations

import importlib.util

from benchmarks.bench_step import output_of
from benchmarks.report import Figure, Options, Report, figures_tables

CORNER = "SyncReplicasOptimizer"


def run(options: Options) -> Report:
    report = Report("Whole steps on TensorFlow's servers")
    if importlib.util.find_spec("tensorflow") is None:
        report.text.append("left out: it needs TensorFlow; make bench RIVALS=1 installs it\n")
        return report
    report.data = output_of("benchmarks.tf_cluster", f"--turns={3 if options.quick else 11}")
    for rule, systems in report.data.items():
        for system, result in systems.items():
            row = f"{rule}, {system}"
            report.figures += [
                Figure.of("ms for a step", [1e3 * seconds for seconds in result["seconds"]], row, CORNER),
                Figure("MB of a gradient", result["bytes"] / 1e6, None, row, CORNER),
            ]
        turns = zip(systems["TensorFlow"]["seconds"], systems["ours"]["seconds"], strict=True)
        report.figures.append(Figure.of("speed", [theirs / ours for theirs, ours in turns], f"{rule}, ours", CORNER))
    report.text.append(figures_tables(report.figures))
    return report
