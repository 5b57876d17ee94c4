"""What does `gradquorum run` cost, in time and memory, in programs where it has little to gain?"""

from __future__ import annotations

import importlib.util
import statistics
from collections.abc import Sequence

import numpy as np

from benchmarks.harness import variants
from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.harness.variants import OURS, TUNED, TUNED_SMALL_PAGES, UNMODIFIED

SPEED = ("dlrm", "small_table", "lookups", "row_products", "copies", "all_rows")
MEMORY = ("summed_loss", "kept_models", "forked_workers")
CASES = (*SPEED, *MEMORY)
"""The names of the programs in `programs.py`."""
BASELINES = (UNMODIFIED, TUNED, TUNED_SMALL_PAGES)
NUM_TURNS = 5

Samples = dict[str, dict[str, list[float]]]
"""Samples in seconds or bytes, by measurement and then by variant."""


def _words(case: str) -> list[str]:
    return ["-m", "benchmarks.overhead.programs", case]


def _record(samples: Samples, variant: str, measured: dict[str, float]) -> None:
    for name, value in measured.items():
        samples.setdefault(name, {}).setdefault(variant, []).append(value)


def measure_seconds(case: str, num_turns: int) -> Samples:
    """Time the variants in interleaved turns, after one warm-up turn each."""
    samples: Samples = {}
    all_variants = (*BASELINES, OURS)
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


def run(options: Options) -> Report:
    return compare(CASES, quick=options.quick)


def compare(cases: Sequence[str], *, quick: bool) -> Report:
    report = Report("Overhead")
    if importlib.util.find_spec("torch") is None:
        report.text.append("skipped: torch is not installed\n")
        return report
    for case in sorted(cases, key=CASES.index):
        if case in SPEED:
            samples, figures_of = measure_seconds(case, 1 if quick else NUM_TURNS), speed_figures
        else:
            samples, figures_of = measure_bytes(case), memory_figures
        report.data[case] = samples
        for name, by_variant in samples.items():
            report.figures += figures_of(name, by_variant)
    report.text.append(figures_tables(report.figures))
    return report
