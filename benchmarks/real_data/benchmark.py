"""How much sooner is a model trained on real data under `gradquorum run`, and does the speedup last?"""

from __future__ import annotations

import hashlib
import importlib.util
import itertools
import json
import shutil
from pathlib import Path
from typing import Any

from benchmarks.harness import plot, variants
from benchmarks.harness.report import Figure, Options, Report, figures_tables, table
from benchmarks.harness.variants import LIMIT, OTHER_SEED, OURS, TUNED, UNMODIFIED
from benchmarks.real_data.data import WORDNET
from benchmarks.real_data.programs import PROGRAMS
from benchmarks.trainers import environment

TITLE = "Training on real data"
VARIANTS = (UNMODIFIED, TUNED, OTHER_SEED, OURS, LIMIT)
"""The seed does not change the work, so `OTHER_SEED` shows both the timing's noise and the metric's."""
FINISHED = environment.ROOT / "build/real_data"
"""The finished programs of an interrupted benchmark, from which the next one resumes unless the code has changed."""
QUICK_SHARE = 0.01

Run = dict[str, Any]
"""What `benchmarks.real_data.train` measures."""
Runs = dict[str, Run]
"""The runs of one program, by variant."""


def command(program: str, share: float) -> list[str]:
    return ["-m", "benchmarks.real_data.train", program, str(share)]


def train_in_turns(processes: dict[str, variants.Process]) -> Runs:
    """Let each process train once. They take turns, so that the machine's noise affects all equally."""
    runs: Runs = {}
    for count in itertools.count():
        for name in variants.rotated(list(processes), count):
            if name not in runs and (measured := processes[name].turn()):
                runs[name] = measured
        if len(runs) == len(processes):
            return {name: runs[name] | {"report": process.report()} for name, process in processes.items()}


def compare(program: str, share: float) -> Runs:
    """Return the runs of a program, and train only if they are not among the finished ones."""
    path = FINISHED / f"{program}, share {share}, code {_digest_of_code()}.json"
    if not path.exists():
        FINISHED.mkdir(parents=True, exist_ok=True)
        with variants.started(VARIANTS, command(program, share), environment.PYTHON) as processes:
            _write_whole(path, json.dumps(train_in_turns(processes)))
    runs = json.loads(path.read_text())
    print(f"{program}:", "; ".join(f"{variant} {run['seconds']:.1f} s" for variant, run in runs.items()), flush=True)
    return runs


def _digest_of_code() -> str:
    patterns = "src/**/*.py", "cpp/include/**/*.hpp", "benchmarks/real_data/*.py"
    files = sorted(file for pattern in patterns for file in environment.ROOT.glob(pattern))
    files.remove(environment.ROOT / "benchmarks/real_data/benchmark.py")  # Fixing a table must not discard the runs.
    return hashlib.sha256(b"".join(file.read_bytes() for file in files)).hexdigest()[:12]


def _write_whole(path: Path, text: str) -> None:
    partial = path.with_suffix(".partial")
    partial.write_text(text)
    partial.replace(path)


def metric_of(run: Run) -> float:
    return run["curve"][-1][1]


def _trained(runs: Runs) -> Runs:
    """Return the runs whose metric means something. The limit does not train its tables."""
    return {variant: run for variant, run in runs.items() if variant != LIMIT}


def agrees(runs: Runs) -> bool:
    """Return whether our metric is as close to the unmodified program's as that of another run in PyTorch."""
    expected = metric_of(runs[UNMODIFIED])
    distances = {variant: abs(metric_of(run) - expected) for variant, run in _trained(runs).items()}
    return distances.pop(OURS) <= max(distances.values())


def name_of(program: str, runs: Runs) -> str:
    return f"{PROGRAMS[program].package} {runs[OURS]['version']}, {PROGRAMS[program].model}"


def figures_of(trainings: dict[str, Runs]) -> list[Figure]:
    figures = []
    for program, runs in trainings.items():
        seconds = {variant: run["seconds"] for variant, run in runs.items()}
        columns = {
            "ours, s": seconds[OURS],
            f"vs. {UNMODIFIED}": seconds[UNMODIFIED] / seconds[OURS],
            f"vs. {TUNED}": seconds[TUNED] / seconds[OURS],
            "noise": seconds[OTHER_SEED] / seconds[TUNED],
            "limit / ours": seconds[LIMIT] / seconds[OURS],
            "sparse updates, %": 100 * runs[OURS]["sparse_share"],
        }
        figures += [Figure(what, value, None, name_of(program, runs), "program") for what, value in columns.items()]
    return figures


def details(trainings: dict[str, Runs]) -> str:
    """Return a table with a row for each run but the limit."""
    headers = ["program", "variant", "time, s", "peak MiB", "held-out metric", "slowest tenth / first"]
    rows = []
    for program, runs in trainings.items():
        labels = [name_of(program, runs), f"{runs[OURS]['num_steps']:,} steps", PROGRAMS[program].metric]
        labels += ["" if agrees(runs) else "our metric differs", ""]
        for label, (variant, run) in zip(labels, _trained(runs).items(), strict=False):
            slowdown = max(run["step_seconds"]) / run["step_seconds"][0]
            cells = f"{run['seconds']:.0f}", f"{run['peak_bytes'][-1] >> 20:,}", f"{metric_of(run):.4f}"
            rows.append([label, variant, *cells, f"{slowdown:.2f}"])
    return table(headers, rows, num_labels=2)


def draw(trainings: dict[str, Runs], path: str) -> str:
    """Plot the held-out metric vs. time for each program but the one that was edited."""
    shown = UNMODIFIED, TUNED, OURS
    panels = {
        (name_of(program, runs), PROGRAMS[program].metric): {variant: runs[variant]["curve"] for variant in shown}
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
