"""The summary of a run, and the writing of it into the README, docs/ and benchmarks/results/."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path
from typing import Any

from benchmarks import plot, rivals
from benchmarks.report import Figure, environment_line, figures_table

ROOT = Path(__file__).parents[1]
LATEST, PICTURE = "benchmarks/results/latest.json", "docs/shapes.svg"
BEGIN, END = "<!-- figures of make bench: begin -->", "<!-- figures of make bench: end -->"
HEADLINE_SHAPES = ("small", "mid", "large", "many")
HEADLINE_COLUMNS = ("TF op / ours", "best other / ours")
SECTIONS = {
    "Whole rounds": ("shapes",),
    "Whole rounds, if the rivals keep their freed memory": ("kept_memory",),
    "One process": ("imports", "round", "flat", "memory", "parallel", "density"),
    "Worker processes": ("process",),
    "Ray": ("ray",),
    "PyTorch": ("adapters",),
}
"""The headings of the summary, to which other pages link, and the questions under each."""
COMMAND = "make bench RIVALS=1 BENCH_ARGS=--write-docs"


def missing() -> list[str]:
    """Return what a run for the documents needs and does not have here."""
    lines = rivals.missing()
    if importlib.util.find_spec("matplotlib") is None:
        lines.append("matplotlib is not installed")
    return lines


def replace_between_marks(text: str, figures: str, where: str) -> str:
    """Return the text with what is between the marks replaced.

    Raises:
        ValueError: not each mark is there once, in order.
    """
    if text.count(BEGIN) != 1 or text.count(END) != 1 or text.index(BEGIN) > text.index(END):
        raise ValueError(f"{where}: expected one line {BEGIN} and below it one line {END}")
    before, after = text.split(BEGIN)[0], text.split(END)[1]
    return f"{before}{BEGIN}\n\n{figures.strip()}\n\n{END}{after}"


def summary(result: dict[str, Any]) -> str:
    """Return all figures of a run, given as it is written to JSON."""
    parts = []
    for heading, questions in SECTIONS.items():
        if figures := _figures(result, *questions):
            parts.append(f"### {heading}\n\n{figures_table(figures)}")
            if "shapes" in questions:
                parts.append(_best_others(result))
    return "\n".join(parts)


def pages(result: dict[str, Any]) -> dict[str, str]:
    """Return, by path, the text of each page with the figures of a run in it."""
    env = result["environment"]
    source = f"{'Quick run' if result['quick'] else 'Run'} of {env['date'][:10]}: {environment_line(env)}."
    headlines = [f for f in _figures(result, "shapes") if f.case in HEADLINE_SHAPES and f.what in HEADLINE_COLUMNS]
    machine = f"{env['cpu']}, {env['num_cpus']} cores; [versions, method and all figures](docs/benchmarks.md)."
    figures = {
        "README.md": f"{figures_table(headlines)}\n{machine}",
        "docs/benchmarks.md": f"{source}\n\n![How many times longer others take](shapes.svg)\n\n{summary(result)}",
    }
    return {path: replace_between_marks((ROOT / path).read_text(), new, path) for path, new in figures.items()}


def write(result: dict[str, Any]) -> list[str]:
    """Write the pages, the picture and the result itself. Return the paths."""
    files = pages(result) | {LATEST: json.dumps(result, indent=1) + "\n"}
    for path, text in files.items():
        (ROOT / path).write_text(text)
    plot.draw(_shapes(result), str(ROOT / PICTURE))
    return [*files, PICTURE]


def _figures(result: dict[str, Any], *questions: str) -> list[Figure]:
    return [Figure(**figure) for question in questions for figure in result["figures"].get(question, [])]


def _shapes(result: dict[str, Any]) -> dict[str, Any]:
    return {name: data for name, data in result["questions"]["shapes"].items() if name != "title"}


def _best_others(result: dict[str, Any]) -> str:
    by_rival: dict[str, list[str]] = {}
    for name, data in _shapes(result).items():
        by_rival.setdefault(data["best_other"], []).append(name)
    return "Best other: " + "; ".join(f"{rival} on {', '.join(names)}" for rival, names in by_rival.items()) + ".\n"
