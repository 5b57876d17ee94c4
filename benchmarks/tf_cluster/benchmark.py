"""How fast is a training step on a parameter server with our `SyncReplicasOptimizer` vs. TensorFlow's?"""

from __future__ import annotations

from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.step.benchmark import output_of
from benchmarks.tf_cluster.servers import reason_to_skip

CORNER = "SyncReplicasOptimizer"


def run(options: Options) -> Report:
    report = Report("TensorFlow parameter servers")
    if reason := reason_to_skip():
        report.text.append(f"skipped: {reason}\n")
        return report
    report.data = output_of("benchmarks.tf_cluster", f"--turns={3 if options.quick else 11}")
    for rule, systems in report.data.items():
        for system, result in systems.items():
            row = f"{rule}, {system}"
            report.figures += [
                Figure.of("step, ms", [1e3 * seconds for seconds in result["seconds"]], row, CORNER),
                Figure("gradient, MB", result["bytes"] / 1e6, None, row, CORNER),
            ]
        turns = zip(systems["TensorFlow"]["seconds"], systems["ours"]["seconds"], strict=True)
        report.figures.append(Figure.of("speedup", [theirs / ours for theirs, ours in turns], f"{rule}, ours", CORNER))
    report.text.append(figures_tables(report.figures))
    return report
