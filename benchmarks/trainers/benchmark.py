"""How much faster do other libraries train large tables on synthetic data under `gradquorum run`?"""

from __future__ import annotations

import importlib.util
import statistics
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from benchmarks.harness import variants
from benchmarks.harness.report import Figure, Options, Report, figures_tables, table
from benchmarks.harness.variants import OURS, TUNED, UNMODIFIED
from benchmarks.trainers import environment
from benchmarks.trainers.programs import ENCODERS, EVERY_PROGRAM, NUM_ROWS, NUM_TOKENS, PROGRAMS

TITLE = "Larger tables"
VARIANTS = (UNMODIFIED, TUNED, OURS)
NUM_RUNS = 3
TOLERANCE = 1e-3
"""Results agree if their relative difference is at most this."""
FLOAT64_TOLERANCE = 1e-9


def train(library: str, num_rows: int, num_steps: int, order: Sequence[str], *flags: str) -> dict[str, dict[str, Any]]:
    """Train once with each variant in `order`. Return each run's measurements and gradquorum's exit report."""
    words = ["-m", "benchmarks.trainers.train", library, str(num_rows), str(num_steps), *flags]
    runs = {}
    with variants.started(order, words, environment.PYTHON) as processes:
        for variant, process in processes.items():
            runs[variant] = process.turn() | {"report": process.report()}
    return runs


def compare(library: str, num_rows: int, num_steps: int, num_runs: int) -> dict[str, Any]:
    """Return the sizes of one library's program, and a list of runs for each variant.

    The unmodified program is the slowest by far, so it runs only once.
    """
    first = train(library, num_rows, num_steps, VARIANTS)
    repetitions = [first]
    for count in range(1, num_runs):
        repetitions.append(train(library, num_rows, num_steps, variants.rotated((TUNED, OURS), count)))
    program = EVERY_PROGRAM[library]
    training = {
        "name": f"{program.library or library} {first[UNMODIFIED]['version']}, {program.model}",
        "num_rows": num_rows,
        "width": program.width,
        "batch_size": program.batch_size,
        **{variant: [runs[variant] for runs in repetitions if variant in runs] for variant in VARIANTS},
    }
    if program.amplifies_rounding:
        training["float64"] = results_in_float64(library, num_rows, num_steps)
    return training


def results_in_float64(library: str, num_rows: int, num_steps: int) -> dict[str, list[float]]:
    """Return the results with and without gradquorum in float64, where rounding cannot hide a wrong update."""
    runs = train(library, num_rows, num_steps, (UNMODIFIED, OURS), "--float64")
    return {variant: run["results"] for variant, run in runs.items()}


def values(training: dict[str, Any], variant: str, key: str) -> list[Any]:
    """Return the measurement `key` from each run of a variant."""
    return [run[key] for run in training[variant]]


def speedups(training: dict[str, Any], baseline: str, key: str = "seconds") -> list[float]:
    """Return our speedup in each repetition."""
    return np.divide(values(training, baseline, key), values(training, OURS, key)).tolist()


def figures_of(trainings: list[dict[str, Any]]) -> list[Figure]:
    """Return the speedups of all libraries, and the geometric means of their medians."""
    corner = f"{trainings[0]['num_rows']:,} rows"
    figures = [
        Figure.of(f"{UNMODIFIED}, s", values(one, UNMODIFIED, "seconds"), one["name"], corner) for one in trainings
    ]
    for baseline in UNMODIFIED, TUNED:
        what = f"speedup vs. {baseline}"
        column = [Figure.of(what, speedups(one, baseline), one["name"], corner) for one in trainings]
        mean = statistics.geometric_mean(figure.median for figure in column)
        figures += [*column, Figure(what, mean, case="geometric mean", corner=corner)]
    return figures


def step_figures_of(training: dict[str, Any]) -> list[Figure]:
    """Return the time of an encoder's median step, and our speedups."""
    columns = {"ours, ms": [1e3 * seconds for seconds in values(training, OURS, "step_seconds")]}
    columns |= {f"step vs. {one}": speedups(training, one, "step_seconds") for one in (UNMODIFIED, TUNED)}
    label = f"{training['name']}, {training['num_rows']:,} x {training['width']}"
    return [Figure.of(what, samples, label, "text encoders") for what, samples in columns.items()]


def difference(results: ArrayLike, expected: list[float]) -> float:
    """Return the largest relative difference of one or several runs from `expected`."""
    scale = np.maximum(np.abs(expected), np.finfo(np.float32).tiny)
    return float(np.max(np.abs(np.subtract(results, expected)) / scale))


def agreement(results: ArrayLike, expected: list[float], tolerance: float = TOLERANCE) -> str:
    """Return whether one or several runs agree with `expected`, and their largest relative difference."""
    largest = difference(results, expected)
    return f"{'yes' if largest <= tolerance else 'NO'} ({largest:.1g})"


def details(trainings: list[dict[str, Any]]) -> str:
    """Return a table of each program's sizes, peak memory and agreement with the unmodified run."""
    headers = ["library and model", "table", "batch", "steps", "sparse updates", f"peak MiB: {'; '.join(VARIANTS)}"]
    headers += [f"{variant} agrees" for variant in (TUNED, OURS)]
    rows = [
        [
            one["name"],
            f"{one['num_rows']:,} x {one['width']}",
            f"{one['batch_size']:,}",
            f"{one[UNMODIFIED][0]['num_steps']:,}",
            f"{100 * statistics.median(values(one, OURS, 'sparse_share')):.0f} %",
            "; ".join(f"{statistics.median_low(values(one, variant, 'peak_bytes')) >> 20:,}" for variant in VARIANTS),
            *(agreement(values(one, variant, "results"), one[UNMODIFIED][0]["results"]) for variant in (TUNED, OURS)),
        ]
        for one in trainings
    ]
    return table(headers, rows) + float64_table(trainings)


def float64_table(trainings: list[dict[str, Any]]) -> str:
    rows = [
        [f"{one['name']}, {one['num_rows']:,} rows", agreement(results[OURS], results[UNMODIFIED], FLOAT64_TOLERANCE)]
        for one in trainings
        if (results := one.get("float64"))
    ]
    return "\n" + table(["in float64", "ours agrees"], rows) if rows else ""


def _show_progress(training: dict[str, Any]) -> None:
    print(f"{training['name']}, {training['num_rows']:,} rows")
    for variant in VARIANTS:
        print(f"  {variant}:", ", ".join(f"{seconds:.2f} s" for seconds in values(training, variant, "seconds")))
    print(training[OURS][0]["report"], flush=True)


def compare_libraries(libraries: Sequence[str], num_runs: int, divisor: int = 1) -> Report:
    """Compare the variants. The numbers of rows and steps are divided by `divisor`."""
    environment.prepare()
    trainings = {}
    for library in libraries:
        num_rows = NUM_TOKENS if library in ENCODERS else NUM_ROWS
        num_steps = max(EVERY_PROGRAM[library].num_steps // divisor, 4)
        trainings[library] = compare(library, num_rows // divisor, num_steps, num_runs)
        _show_progress(trainings[library])
    whole = [trainings[library] for library in libraries if library in PROGRAMS]
    figures = figures_of(whole) if whole else []
    figures += [
        figure for library in libraries if library in ENCODERS for figure in step_figures_of(trainings[library])
    ]
    everything = list(trainings.values())
    return Report(TITLE, [figures_tables(figures), details(everything)], figures, {"trainings": everything})


def run(options: Options) -> Report:
    if importlib.util.find_spec("torch") is None:  # A run without RIVALS=1 must not download the libraries.
        return Report(TITLE, ["skipped: torch is not installed\n"])
    if options.quick:
        return compare_libraries(list(EVERY_PROGRAM), num_runs=1, divisor=10)
    return compare_libraries(list(EVERY_PROGRAM), NUM_RUNS)
