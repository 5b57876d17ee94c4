"""The README's tables: what each kind of program gains, and a pool beside its rivals."""

from __future__ import annotations

from typing import Any

from benchmarks.bench_dense_adam import FUSED, PLAIN, SPARSIFY
from benchmarks.bench_step import IMPORT, IMPORT_AS_WRITTEN, POOL, POOL_RIVALS
from benchmarks.report import Figure

_DENSE_PROGRAMS = {
    "ordinary embeddings and Adam, about a million rows": ("BPR, 820,000 rows", "torchfm's DeepFM, 1.6 M rows"),
    "the same with 82,000 rows": ("BPR, 82,000 rows a table", "PyG's ComplEx"),
    "the same, and rescales its table in each step": ("pykeen's TransE, which rescales its table in each step",),
}
_PROGRAMS_WITHOUT_GAIN = {
    "a softmax over all rows": ("a softmax over all rows",),
    "only small tables": ("26 small tables",),
}
"""Each kind of program, with the models on which it is measured."""


def describe(dense: list[Figure], steps: list[Figure], env: dict[str, Any]) -> str:
    """Return the tables, given the figures of the questions `dense_adam` and `step`."""
    lines = ["| your program has | change | against `torch.optim` as written | against it tuned |", "|---|---|--:|--:|"]
    for program, models in _DENSE_PROGRAMS.items():
        lines.append(f"| {program} | the import and `sparsify` | {_dense_cells(dense, models)} |")
    cells = f"{_span(steps, IMPORT_AS_WRITTEN)} | {_span(steps, IMPORT)}"
    lines.append(f"| embeddings or bags with `sparse=True` | the import | {cells} |")
    for program, models in _PROGRAMS_WITHOUT_GAIN.items():
        lines.append(f"| {program} | none; `sparsify` gives only | {_dense_cells(dense, models)} |")
    lines += ["", "| a pool of two workers with our optimizer, against | on `sparse=True` |", "|---|--:|"]
    lines += [f"| {row.removeprefix(POOL)} | {_span(steps, row)} |" for row in POOL_RIVALS]
    lines += ["", f"{env['cpu']}, {env['num_cpus']} cores; [models, method and all figures](docs/benchmarks.md)."]
    return "\n".join(lines)


def _dense_cells(figures: list[Figure], models: tuple[str, ...]) -> str:
    columns = ([one for one in figures if one.what == f"{SPARSIFY} against {rival}"] for rival in (PLAIN, FUSED))
    return " | ".join(_span(column, *models) for column in columns)


def _span(figures: list[Figure], *cases: str) -> str:
    """Return the lowest and the highest median of some cases."""
    medians = [figure.median for figure in figures if figure.case in cases]
    low = _rounded(min(medians))
    high = _rounded(max(medians))
    if low == high:
        return low
    return f"{low} to {high}"


def _rounded(ratio: float) -> str:
    if ratio < 10:
        return f"{ratio:.1f}"
    return f"{ratio:.0f}"
