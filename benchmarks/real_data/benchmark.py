"""How much sooner is a model trained on real data under `gradquorum run`, and does the speedup last?"""

from __future__ import annotations

import hashlib
import importlib.util
import json
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.harness import plot, variants
from benchmarks.harness.report import Figure, Options, Report, figures_tables, table
from benchmarks.harness.variants import OURS, TUNED, TUNED_FLUSHING, UNMODIFIED
from benchmarks.real_data.data import WORDNET
from benchmarks.real_data.programs import PROGRAMS
from benchmarks.trainers import environment

TITLE = "Training on real data"
VARIANTS = (UNMODIFIED, TUNED, TUNED_FLUSHING, OURS)
OTHER_SEED = "another seed"
FINISHED = environment.ROOT / "build/real_data"
"""The finished runs of an interrupted benchmark, from which the next one resumes unless the code has changed."""
QUICK_SHARE = 0.01

Run = dict[str, Any]
"""What `benchmarks.real_data.train` measures."""
Runs = dict[str, Run]
"""The runs of one program, by variant."""


def train(program: str, chosen: Sequence[str], share: float, seed: int = 0) -> Runs:
    """Train once with each variant that has no finished run."""
    FINISHED.mkdir(parents=True, exist_ok=True)
    suffix = f"share {share}, seed {seed}, code {_digest_of_code()}.json"
    paths = {variant: FINISHED / f"{program}, {variant}, {suffix}" for variant in chosen}
    words = ["-m", "benchmarks.real_data.train", program, str(share), str(seed)]
    with variants.started([one for one in chosen if not paths[one].exists()], words, environment.PYTHON) as processes:
        for variant, process in processes.items():
            measured = process.turn() | {"report": process.report()}
            print(f"{program}, {variant}: {measured['seconds']:.0f} s", flush=True)
            _write_whole(paths[variant], json.dumps(measured))
    return {variant: json.loads(path.read_text()) for variant, path in paths.items()}


def _digest_of_code() -> str:
    patterns = "src/**/*.py", "cpp/include/**/*.hpp", "benchmarks/real_data/*.py"
    files = sorted(file for pattern in patterns for file in environment.ROOT.glob(pattern))
    files.remove(environment.ROOT / "benchmarks/real_data/benchmark.py")  # Fixing a table must not discard the runs.
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:12]


def _write_whole(path: Path, text: str) -> None:
    partial = path.with_suffix(".partial")
    partial.write_text(text)
    partial.replace(path)


def compare(program: str, share: float) -> Runs:
    """Train with each variant. If rounding alone does not explain our metric, also try another seed in PyTorch."""
    runs = train(program, VARIANTS, share)
    if not agrees(runs):
        runs[OTHER_SEED] = train(program, [TUNED_FLUSHING], share, seed=1)[TUNED_FLUSHING]
    return runs


def metric_of(run: Run) -> float:
    return run["curve"][-1][1]


def agrees(runs: Runs) -> bool:
    """Return whether our metric is as close to the unmodified program's as that of another run in PyTorch."""
    distances = {variant: abs(metric_of(run) - metric_of(runs[UNMODIFIED])) for variant, run in runs.items()}
    return distances.pop(OURS) <= max(distances.values())


def name_of(program: str, runs: Runs) -> str:
    return f"{PROGRAMS[program].package} {runs[OURS]['version']}, {PROGRAMS[program].model}"


def figures_of(trainings: dict[str, Runs]) -> list[Figure]:
    figures = []
    for program, runs in trainings.items():
        name, seconds = name_of(program, runs), runs[OURS]["seconds"]
        figures.append(Figure("ours, s", seconds, case=name, corner="program"))
        for baseline in VARIANTS[:-1]:
            figures.append(Figure(f"vs. {baseline}", runs[baseline]["seconds"] / seconds, case=name, corner="program"))
    return figures


def details(trainings: dict[str, Runs]) -> str:
    """Return a table with a row for each run."""
    headers = ["program", "variant", "time, s", "peak MiB", "held-out metric", "slowest tenth / first"]
    rows = []
    for program, runs in trainings.items():
        labels = [name_of(program, runs), f"{runs[OURS]['num_steps']:,} steps", PROGRAMS[program].metric]
        labels += ["" if agrees(runs) else "**our metric differs**", ""]
        for label, (variant, run) in zip(labels, runs.items(), strict=False):
            slowdown = max(run["step_seconds"]) / run["step_seconds"][0]
            cells = f"{run['seconds']:.0f}", f"{run['peak_bytes'][-1] >> 20:,}", f"{metric_of(run):.4f}"
            rows.append([label, variant, *cells, f"{slowdown:.2f}"])
    return table(headers, rows, num_labels=2)


def draw(trainings: dict[str, Runs], path: str) -> str:
    """Plot the held-out metric vs. time for each program but the one that was edited."""
    panels = {
        (name_of(program, runs), PROGRAMS[program].metric): {variant: runs[variant]["curve"] for variant in VARIANTS}
        for program, runs in trainings.items()
        if program != "deepctr-recipe"
    }
    return plot.draw_metrics(panels, path)


def run(options: Options) -> Report:
    if importlib.util.find_spec("torch") is None or not WORDNET.exists():
        return Report(TITLE, ["skipped: it needs wordnet-base, and PyTorch, which make bench RIVALS=1 installs\n"])
    environment.prepare()
    trainings = {program: compare(program, QUICK_SHARE if options.quick else 1.0) for program in PROGRAMS}
    if not options.quick:
        shutil.rmtree(FINISHED)
    for path in FINISHED.glob(f"*share {QUICK_SHARE},*"):
        path.unlink()
    figures = figures_of(trainings)
    return Report(TITLE, [figures_tables(figures), details(trainings)], figures, trainings)
