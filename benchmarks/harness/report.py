"""The results of a benchmark (tables, figures and raw data), and their formatting."""

from __future__ import annotations

import datetime
import importlib.metadata
import itertools
import os
import platform
import statistics
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from benchmarks.harness.measure import digits, quartiles
from gradquorum import __version__


@dataclass
class Options:
    """The command-line options that benchmarks use."""

    engines: list[str]
    cases: list[str]
    quick: bool
    profile: bool


@dataclass
class Figure:
    """One result for the summary and the documentation.

    Attributes:
        what: the name of the result, with its unit unless it is a ratio.
        median: the median of the samples, or the only value.
        quartiles: the lower and upper quartile, or None if there are fewer than three samples. Beside a mean, these
            are the minimum and the maximum.
        case: the row label, in a table with one column for each `what`. It is empty in a two-column table.
        corner: the table's top-left header. It tells apart the tables of one benchmark.
        num_runs: how often the whole benchmark ran. With several runs, the samples are the medians of the runs.
    """

    what: str
    median: float
    quartiles: Sequence[float] | None = None
    case: str = ""
    corner: str = ""
    num_runs: int = 1

    @classmethod
    def of(cls, what: str, samples: Sequence[float], case: str = "", corner: str = "") -> Figure:
        return cls(what, statistics.median(samples), quartiles(samples) if len(samples) > 2 else None, case, corner)

    def cell(self) -> str:
        spread = f" ({'-'.join(map(digits, self.quartiles))})" if self.quartiles else ""
        return digits(self.median) + spread


@dataclass
class Report:
    """The output of one benchmark: text to print, figures for the summary, and raw data."""

    title: str
    text: list[str] = field(default_factory=list)
    figures: list[Figure] = field(default_factory=list)
    data: dict[str, Any] = field(default_factory=dict)

    def show(self) -> None:
        print(f"\n## {self.title}\n", *self.text, sep="\n", flush=True)


def median_of_runs(reports: Sequence[Report]) -> Report:
    """Combine the figures of several runs of one benchmark. The text and the raw data are those of the last run."""
    if len(reports) == 1:
        return reports[0]
    medians: dict[tuple[str, str, str], list[float]] = {}
    for report in reports:
        for figure in report.figures:
            medians.setdefault((figure.what, figure.case, figure.corner), []).append(figure.median)
    figures = [
        replace(Figure.of(what, samples, case, corner), num_runs=len(samples))
        for (what, case, corner), samples in medians.items()
    ]
    return replace(reports[-1], figures=figures)


def table(headers: Sequence[str], rows: Sequence[Sequence[str]], num_labels: int = 1) -> str:
    """Return a Markdown table that is also aligned in plain text. The first `num_labels` columns are flush left."""
    widths = [max(len(line[i]) for line in [headers, *rows]) for i in range(len(headers))]

    def line(cells: Sequence[str]) -> str:
        padded = [cell.ljust(widths[i]) if i < num_labels else cell.rjust(widths[i]) for i, cell in enumerate(cells)]
        return "| " + " | ".join(padded) + " |"

    rule = "|" + "|".join("-" * (width + 1) + ("-" if i < num_labels else ":") for i, width in enumerate(widths)) + "|"
    return "\n".join([line(headers), rule, *map(line, rows)]) + "\n"


def figures_table(figures: Sequence[Figure], corner: str = "shape") -> str:
    """Return a table with one row per figure, or one row per case if the figures have cases."""
    if not figures[0].case:
        return table(["measurement", "median (quartiles)"], [[figure.what, figure.cell()] for figure in figures])
    cells = {(figure.case, figure.what): figure.cell() for figure in figures}
    cases, columns = (list(dict.fromkeys(names)) for names in zip(*cells, strict=True))
    return table([corner, *columns], [[case, *(cells.get((case, what), "") for what in columns)] for case in cases])


def figures_tables(figures: Sequence[Figure], corner: str = "shape") -> str:
    """Return one table for each `Figure.corner`. The argument `corner` is the default for figures without one."""
    groups = itertools.groupby(figures, lambda figure: figure.corner or corner)
    return "\n".join(figures_table(list(group), name) for name, group in groups)


def num_cores() -> int:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def environment(engines: Sequence[str]) -> dict[str, Any]:
    """Return the date, commit, machine and package versions of this run."""
    versions = {"python": platform.python_version()}
    for package in (
        "gradquorum",
        "numpy",
        "scipy",
        "torch",
        "tensorflow",
        "tensorflow_cpu",
        "keras",
        "jax",
        "ray",
        "fbgemm-gpu-cpu",
        "torchrec",
    ):
        try:
            versions[package] = importlib.metadata.version(package)
        except importlib.metadata.PackageNotFoundError:
            continue
    versions["gradquorum"] = __version__  # The metadata of an editable install can be outdated.
    return {
        "date": datetime.datetime.now(datetime.UTC).isoformat(timespec="seconds"),
        "commit": _commit(),
        "cpu": _cpu(),
        "num_cpus": num_cores(),
        "load": os.getloadavg()[0] if hasattr(os, "getloadavg") else None,
        "system": platform.platform(),
        "engines": list(engines),
        "versions": versions,
    }


def environment_line(env: dict[str, Any]) -> str:
    versions = ", ".join(f"{name} {version}" for name, version in env["versions"].items())
    machine = f"{env['cpu']}, {env['num_cpus']} cores; {versions}; engine {', '.join(env['engines'])}"
    load = "" if env["load"] is None else f"; load {env['load']:.1f}"
    return f"{machine}; commit {env['commit']}{load}"


def _commit() -> str | None:
    """Return the commit, with the suffix "-dirty" if the working tree has changes."""
    try:
        command = ["git", "describe", "--always", "--dirty", "--abbrev=12", "--match=-"]
        here = Path(__file__).parent
        return subprocess.run(command, cwd=here, capture_output=True, text=True, check=True).stdout.strip()
    except (OSError, subprocess.CalledProcessError):
        return None


def _cpu() -> str:
    try:
        for line in Path("/proc/cpuinfo").read_text().splitlines():
            if line.startswith("model name"):
                return line.split(":", 1)[1].strip()
    except OSError:
        pass
    return platform.processor() or platform.machine()
