"""The summary of a run, and the writing of it into the README, docs/ and benchmarks/results/."""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path
from typing import Any

from benchmarks import bench_dense_adam, plot, rivals, scaling
from benchmarks.bench_step import HEADLINES
from benchmarks.report import Figure, environment_line, figures_table, figures_tables
from benchmarks.scaling import POOL_COST, RAY_STEPS

ROOT = Path(__file__).parents[1]
STEPS, ROUNDS = "benchmarks/results/steps.json", "benchmarks/results/rounds.json"
HANDING_OUT = "benchmarks/results/handing_out.json"
KEYED = "benchmarks/results/keyed.json"
DENSE_ADAM = "benchmarks/results/dense_adam.json"
RENEWED_ALONE = {
    "dense_adam": DENSE_ADAM,
    "step": STEPS,
    "pool_cost": POOL_COST,
    "handing_out": HANDING_OUT,
    "keyed": KEYED,
    "ray_step": RAY_STEPS,
}
"""The questions that can be run without the others, each with the file of its results. All others are in `ROUNDS`."""
_RESULTS = (*RENEWED_ALONE.values(), ROUNDS)
BEGIN, END = "<!-- figures of make bench: begin -->", "<!-- figures of make bench: end -->"
SECTIONS = {
    "Dense tables with Adam": ("dense_adam",),
    "Whole steps": ("step",),
    "What a pool costs": ("pool_cost",),
    "Handing batches out": ("handing_out",),
    "Keyed tables": ("keyed",),
    "Whole steps on Ray": ("ray_step",),
    "Whole rounds": ("shapes",),
    "Whole rounds, if the rivals keep their freed memory": ("kept_memory",),
    "The size of the table": ("table_size",),
    "One process": ("imports", "round", "flat", "memory", "parallel", "density"),
    "Worker processes": ("process",),
    "Ray": ("ray",),
    "PyTorch": ("adapters",),
}
"""The headings of the summary, to which other pages link, and the questions under each."""
COMMAND = "make bench RIVALS=1 BENCH_ARGS=--write-docs"


def missing() -> list[str]:
    """Return what a run for the documents needs and does not have here."""
    lines = rivals.missing() + bench_dense_adam.missing()
    if importlib.util.find_spec("matplotlib") is None:
        lines.append("matplotlib is not installed")
    if importlib.util.find_spec("fbgemm_gpu") is None:
        lines.append("fbgemm-gpu-cpu is not installed")
    if importlib.util.find_spec("torchrec") is None:
        lines.append("torchrec is not installed")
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
            parts.append(
                f"### {heading}\n\n{figures_tables(figures, 'our speed against' if 'step' in questions else 'shape')}"
            )
            if "shapes" in questions:
                parts.append(_best_others(result))
    return "\n".join(parts)


def stored() -> dict[str, Any]:
    """Return the runs that the pages show, by path."""
    return {path: json.loads((ROOT / path).read_text()) for path in _RESULTS if (ROOT / path).exists()}


def pages(runs: dict[str, Any]) -> dict[str, str]:
    """Return, by path, the text of each page with the figures of the runs in it."""
    steps, on_ray, rounds = runs[STEPS], runs[RAY_STEPS], runs[ROUNDS]
    env, headlines = steps["environment"], [f for f in _figures(steps, "step") if f.case in HEADLINES]
    medians = [Figure(figure.what, figure.median, None, figure.case) for figure in headlines]
    machine = f"{env['cpu']}, {env['num_cpus']} cores; [versions, method and all figures](docs/benchmarks.md)."
    dense = [
        Figure(figure.what, figure.median, None, figure.case)
        for figure in _figures(runs[DENSE_ADAM], "dense_adam")
        if figure.what in bench_dense_adam.HEADLINES
    ]
    tables = figures_table(dense, "dense tables"), figures_table(medians, "`sparse=True`: our speed against")
    parts = [
        f"{_source(runs[DENSE_ADAM])}\n\n{summary(runs[DENSE_ADAM])}",
        f"{_source(steps)}\n\n![A step by phase](steps.svg)\n\n{summary(steps)}",
        "![Loss against time](losses.svg)\n",
        f"{_source(runs[POOL_COST], env)}\n\n{summary(runs[POOL_COST])}",
        f"{_source(runs[HANDING_OUT], env)}\n\n{summary(runs[HANDING_OUT])}",
        f"{_source(runs[KEYED], env)}\n\n{summary(runs[KEYED])}",
        f"{_source(on_ray, env)}\n\n{summary(on_ray)}",
        f"{_source(rounds, env)}\n\n![How many times longer others take](shapes.svg)\n\n{summary(rounds)}",
    ]
    figures = {
        "README.md": "\n".join([*tables, machine]),
        "docs/benchmarks.md": "\n".join(parts),
        "docs/ray.md": scaling.describe(runs, scaling.Node()),
    }
    return {path: replace_between_marks((ROOT / path).read_text(), new, path) for path, new in figures.items()}


def write(result: dict[str, Any]) -> list[str]:
    """Store a run in place of the earlier one of its questions; write the pages and pictures. Return the paths."""
    runs = stored()
    for path in _RESULTS:
        if asked := [name for name in result["questions"] if RENEWED_ALONE.get(name, ROUNDS) == path]:
            runs[path] = result | {key: {name: result[key][name] for name in asked} for key in ("figures", "questions")}
    files = pages(runs) | {path: json.dumps(run, indent=1) + "\n" for path, run in runs.items()}
    for path, text in files.items():
        (ROOT / path).write_text(text)
    comparisons = _data(runs[STEPS], "step")
    pictures = {
        "docs/steps.svg": (plot.draw_steps, comparisons),
        "docs/losses.svg": (plot.draw_losses, comparisons),
        "docs/shapes.svg": (plot.draw, _data(runs[ROUNDS], "shapes")),
    }
    for path, (draw, data) in pictures.items():
        draw(data, str(ROOT / path))
    return [*files, *pictures]


def _source(result: dict[str, Any], first: dict[str, Any] | None = None) -> str:
    """Return when and where a run was made, without repeating the environment of the page's `first` run."""
    env = result["environment"]
    where = environment_line(env)
    is_same_machine = first and all(env[key] == first[key] for key in ("cpu", "num_cpus", "engines"))
    if is_same_machine and env["versions"].items() <= first["versions"].items():
        where = f"as above, load {env['load']:.1f}; commit {env['commit']}"
    return f"{'Quick run' if result['quick'] else 'Run'} of {env['date'][:10]}: {where}."


def _figures(result: dict[str, Any], *questions: str) -> list[Figure]:
    return [Figure(**figure) for question in questions for figure in result["figures"].get(question, [])]


def _data(result: dict[str, Any], question: str) -> dict[str, Any]:
    return {name: data for name, data in result["questions"][question].items() if name != "title"}


def _best_others(result: dict[str, Any]) -> str:
    by_rival: dict[str, list[str]] = {}
    for name, data in _data(result, "shapes").items():
        by_rival.setdefault(data["best_other"], []).append(name)
    return "Best other: " + "; ".join(f"{rival} on {', '.join(names)}" for rival, names in by_rival.items()) + ".\n"
