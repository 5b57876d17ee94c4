"""What does `gradquorum run` cost, in time and memory, in programs where it has little to gain?"""

from __future__ import annotations

import importlib.util
import statistics
from collections.abc import Sequence

import numpy as np

from benchmarks.harness import variants
from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.harness.variants import OURS, TUNED, UNMODIFIED

SPEED = ("dlrm", "small_table", "lookups", "row_products", "copies", "all_rows")
MEMORY = ("summed_loss", "kept_models", "forked_workers")
LEFT_TO_PYTORCH = {
    "sgd_1": "SGD with weight decay, 1 MB",
    "sgd_5": "SGD with weight decay, 5 MB",
    "sgd_40": "SGD with weight decay, 40 MB",
    "sgd_300": "SGD with weight decay, 300 MB",
    "rmsprop": "RMSprop, 5 MB",
    "no_table": "no table",
}
"""The row label of each program whose updates gradquorum leaves to PyTorch."""
CASES = (*SPEED, *MEMORY, *LEFT_TO_PYTORCH)
"""The names of the programs in `programs.py`."""
BASELINES = (UNMODIFIED, TUNED)
NUM_TURNS = 7

Samples = dict[str, dict[str, list[float]]]
"""Samples in seconds or bytes, by measurement and then by variant."""


def _words(case: str) -> list[str]:
    return ["-m", "benchmarks.overhead.programs", case]


def _record(samples: Samples, variant: str, measured: dict[str, float]) -> None:
    for name, value in measured.items():
        samples.setdefault(name, {}).setdefault(variant, []).append(value)


def measure_turns(case: str, baselines: Sequence[str], num_turns: int) -> Samples:
    """Time the variants in interleaved turns, after one warm-up turn each."""
    samples: Samples = {}
    all_variants = (*baselines, OURS)
    with variants.started(all_variants, _words(case)) as processes:
        for process in processes.values():
            process.turn()
        for count in range(num_turns):
            for variant in variants.rotated(all_variants, count):
                _record(samples, variant, processes[variant].turn())
    return samples


def measure_bytes(case: str) -> Samples:
    """Run each variant once, because memory use hardly varies between runs."""
    samples: Samples = {}
    with variants.started((UNMODIFIED, OURS), _words(case)) as processes:
        for variant, process in processes.items():
            _record(samples, variant, process.turn())
    return samples


def speed_figures(name: str, seconds: dict[str, list[float]]) -> list[Figure]:
    """Return the times, and our speedup in each turn vs. the baseline with the lowest median."""
    fastest = min((seconds[variant] for variant in BASELINES), key=statistics.median)
    columns = {
        "unmodified, us": np.multiply(seconds[UNMODIFIED], 1e6),
        "fastest baseline, us": np.multiply(fastest, 1e6),
        "ours, us": np.multiply(seconds[OURS], 1e6),
        "speedup vs. fastest baseline": np.divide(fastest, seconds[OURS]),
    }
    return [Figure.of(what, samples.tolist(), name, "time") for what, samples in columns.items()]


def memory_figures(name: str, num_bytes: dict[str, list[float]]) -> list[Figure]:
    columns = {
        "unmodified, MB": np.divide(num_bytes[UNMODIFIED], 1e6),
        "ours, MB": np.divide(num_bytes[OURS], 1e6),
        "ours / unmodified": np.divide(num_bytes[OURS], num_bytes[UNMODIFIED]),
    }
    return [Figure.of(what, samples.tolist(), name, "memory") for what, samples in columns.items()]


def left_figures(name: str, samples: Samples) -> list[Figure]:
    """Return the unmodified step's time, our speedup in each turn, and how much higher our peak memory is."""
    seconds, peaks = samples["seconds"], samples["peak_bytes"]
    columns = {
        "unmodified step, ms": np.multiply(seconds[UNMODIFIED], 1e3),
        "speedup vs. unmodified": np.divide(seconds[UNMODIFIED], seconds[OURS]),
        "extra peak memory, MiB": np.subtract(peaks[OURS][-1:], peaks[UNMODIFIED][-1:]) / 2**20,
    }
    return [Figure.of(what, values.tolist(), name, "left to PyTorch") for what, values in columns.items()]


def measure(case: str, num_turns: int) -> tuple[Samples, list[Figure]]:
    if case in LEFT_TO_PYTORCH:
        samples = measure_turns(case, [UNMODIFIED], num_turns)
        return samples, left_figures(LEFT_TO_PYTORCH[case], samples)
    if case in SPEED:
        samples, figures_of = measure_turns(case, BASELINES, num_turns), speed_figures
    else:
        samples, figures_of = measure_bytes(case), memory_figures
    return samples, [figure for name, by_variant in samples.items() for figure in figures_of(name, by_variant)]


def run(options: Options) -> Report:
    return compare(CASES, quick=options.quick)


def compare(cases: Sequence[str], *, quick: bool) -> Report:
    report = Report("Overhead")
    if importlib.util.find_spec("torch") is None:
        report.text.append("skipped: torch is not installed\n")
        return report
    for case in sorted(cases, key=CASES.index):
        report.data[case], figures = measure(case, 1 if quick else NUM_TURNS)
        report.figures += figures
    report.text.append(figures_tables(report.figures))
    return report
