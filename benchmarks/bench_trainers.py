"""How much sooner do other libraries' whole trainings end under `gradquorum run`?"""

from __future__ import annotations

import importlib.util
import json
import os
import re
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.report import Figure, Options, Report, figures_tables, table
from benchmarks.trainers import environment
from benchmarks.trainers.programs import NUM_ROWS, PROGRAMS

WAYS = PLAIN, TUNED, OURS = "as written", "tuned", "ours"
HUGE_PAGES = "THP_MEM_ALLOC_ENABLE"
REUSED_BYTES = 32 << 20
"""glibc reuses freed blocks up to this size, so a smaller table may be quicker without huge pages."""
TOLERANCE = 1e-3
"""Results agree if they differ by no more than this, relatively."""


def train(library: str, num_rows: int, num_steps: int, way: str, *, huge_pages: bool = False) -> dict[str, Any]:
    """Run one training in a process and a folder of its own. Return what it has measured, and our closing report."""
    words = ["-m", "benchmarks.trainers", library, str(num_rows), str(num_steps)]
    variables = {name: os.environ[name] for name in os.environ.keys() - {HUGE_PAGES, "PYTHONDONTWRITEBYTECODE"}}
    variables |= {"PYTHONPATH": str(environment.ROOT), "PYTHONHASHSEED": "0"}
    if way == TUNED:
        words.append("--fused")
    if huge_pages:
        variables[HUGE_PAGES] = "1"
    if way == OURS:
        words = ["-m", "gradquorum", "run", *words]
    with tempfile.TemporaryDirectory() as folder:
        start = time.perf_counter()
        done = subprocess.run([environment.PYTHON, *words], cwd=folder, env=variables, capture_output=True, text=True)
        seconds = time.perf_counter() - start
        if done.returncode:
            raise RuntimeError(f"python {' '.join(words)} ended with status {done.returncode}:\n{done.stderr[-4000:]}")
        measured = json.loads(Path(folder, "result.json").read_text())
    closing = "\n".join(re.findall(r"gradquorum[: ].*(?:\n  .*)*", done.stderr))
    closing = re.sub(r"/\S*/site-packages/", "", closing)  # The stored results name no folder of this machine.
    return measured | {"process_seconds": seconds, "report": closing}


def compare(library: str, num_rows: int, num_steps: int) -> dict[str, Any]:
    """Return the sizes of a training, and its run in each way."""
    program = PROGRAMS[library]
    runs = {way: train(library, num_rows, num_steps, way, huge_pages=way == TUNED) for way in WAYS}
    if 4 * num_rows * program.width < REUSED_BYTES:
        other = train(library, num_rows, num_steps, TUNED)
        runs[TUNED] = min(runs[TUNED], other, key=lambda run: run["seconds"])
    name = f"{library} {runs[PLAIN]['version']}, {program.model}"
    times = ", ".join(f"{way} {run['seconds']:.1f} s" for way, run in runs.items())
    print(f"{name}, {num_rows:,} rows: {times}\n{runs[OURS]['report']}", flush=True)
    return {"name": name, "num_rows": num_rows, "width": program.width, "batch_size": program.batch_size, **runs}


def figures_of(trainings: list[dict[str, Any]]) -> list[Figure]:
    """Return the speeds of trainings with one number of rows, and their geometric means."""
    corner = f"{trainings[0]['num_rows']:,} rows"
    figures = [Figure(f"{PLAIN}, s", one[PLAIN]["seconds"], case=one["name"], corner=corner) for one in trainings]
    for way in PLAIN, TUNED:
        ratios = {one["name"]: one[way]["seconds"] / one[OURS]["seconds"] for one in trainings}
        ratios["geometric mean"] = statistics.geometric_mean(ratios.values())
        figures += [Figure(f"{way} / {OURS}", ratio, case=name, corner=corner) for name, ratio in ratios.items()]
    return figures


def agreement(results: list[float], expected: list[float]) -> str:
    """Return whether results agree, with their largest relative difference."""
    scale = np.maximum(np.abs(expected), np.finfo(np.float32).tiny)
    difference = np.max(np.abs(np.subtract(results, expected)) / scale)
    return f"{'yes' if difference <= TOLERANCE else 'NO'} ({difference:.1g})"


def details(trainings: list[dict[str, Any]]) -> str:
    """Return a table of the sizes, the memory and the results."""
    headers = ["training", "table", "batch", "steps", "quick steps", f"peak MiB: {'; '.join(WAYS)}"]
    headers += [f"{way} agrees" for way in (TUNED, OURS)]
    rows = [
        [
            one["name"],
            f"{one['num_rows']:,} x {one['width']}",
            f"{one['batch_size']:,}",
            f"{one[PLAIN]['num_steps']:,}",
            f"{100 * one[OURS]['quick_share']:.0f} %",
            "; ".join(f"{one[way]['peak_bytes'] >> 20:,}" for way in WAYS),
            *(agreement(one[way]["results"], one[PLAIN]["results"]) for way in (TUNED, OURS)),
        ]
        for one in trainings
    ]
    return table(headers, rows)


def run(options: Options) -> Report:
    report = Report("Whole trainings")
    if importlib.util.find_spec("torch") is None:  # Whoever has asked for no rivals wants no large download.
        report.text.append("left out: torch is not installed\n")
        return report
    environment.prepare()
    sizes, divisor = (NUM_ROWS[:1], 10) if options.quick else (NUM_ROWS, 1)
    report.data["trainings"] = []
    for index, num_rows in enumerate(sizes):
        trainings = [compare(name, num_rows, one.num_steps[index] // divisor) for name, one in PROGRAMS.items()]
        report.figures += figures_of(trainings)
        report.data["trainings"] += trainings
    report.text += [figures_tables(report.figures), details(report.data["trainings"])]
    return report
