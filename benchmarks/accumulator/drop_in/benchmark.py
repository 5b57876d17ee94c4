"""Is a round faster or slower with `gradquorum.tensorflow`'s sparse accumulator than with TensorFlow's own?"""

from __future__ import annotations

import importlib.util
from collections.abc import Mapping

from benchmarks.accumulator.cases import CASES, Case
from benchmarks.accumulator.rivals import TENSORFLOW, check_equal
from benchmarks.harness import tuning
from benchmarks.harness.measure import Timing, interleave, ratios
from benchmarks.harness.report import Figure, Options, Report, figures_tables

TITLE = "A round with the drop-in replacement for TensorFlow's sparse accumulator"
SHAPES = CASES["small"], CASES["mid"]
BUDGET_SECONDS = 20.0


def run(options: Options) -> Report:
    if importlib.util.find_spec("tensorflow") is None:
        return Report(TITLE, ["skipped: tensorflow is not installed\n"])
    # TensorFlow's op reuses memory with oneDNN and the tuned `malloc`, as it does in `shapes`.
    with tuning.process(is_tuned=True, TF_CPP_MIN_LOG_LEVEL="3", TF_ENABLE_ONEDNN_OPTS="1") as process:
        return process.submit(compare, quick=options.quick).result()


def compare(*, quick: bool) -> Report:
    from benchmarks.accumulator.drop_in.jobs import prepare

    report = Report(TITLE)
    for case in SHAPES:
        jobs = prepare(case)
        check_equal(jobs)
        timings = interleave(jobs, budget=BUDGET_SECONDS, quick=quick, anchors=[TENSORFLOW], collect_garbage=True)
        report.figures += figures_of(case, timings)
        report.data[case.name] = {name: timing.to_json() for name, timing in timings.items()}
    report.text.append(figures_tables(report.figures))
    return report


def figures_of(case: Case, timings: Mapping[str, Timing]) -> list[Figure]:
    """Return TensorFlow's time, and our speedup in each mode."""
    theirs = timings[TENSORFLOW]
    columns = {f"{TENSORFLOW}, ms": [seconds * 1e3 for seconds in theirs.samples]}
    for mode, timing in timings.items():
        if mode != TENSORFLOW:
            columns[f"{mode} vs. {TENSORFLOW}"] = ratios(theirs, timing)
    row = f"{case.num_gradients} x {case.rows:,} x {case.dim}"
    return [Figure.of(what, samples, row, "shape") for what, samples in columns.items()]
