"""How fast is a pool's training step vs. `SyncReplicas`, DistributedDataParallel, Hogwild, one process and FBGEMM?"""

from __future__ import annotations

import importlib.util
import itertools
import json
import statistics
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.harness.measure import digits
from benchmarks.harness.report import Figure, Options, Report, figures_table, table
from benchmarks.step.names import (
    ALONE,
    BACKUP,
    DDP,
    FBGEMM,
    FUSED,
    HOGWILD,
    OURS,
    OURS_ALONE,
    OURS_DDP,
    SYNC,
)

MODELS, OPTIMIZERS = {"towers": 20, "dlrm": 10}, {"adagrad": "Adagrad", "adam": "Adam"}
"""The number of timed steps per block for each model, and the label of each optimizer."""
IMPORT = "our optimizer vs. `torch.optim`"
IMPORT_AND_FUSE = "our optimizer and `fuse` vs. `torch.optim`"
POOL = "pool vs. "
POOL_RIVALS = {
    POOL + "DistributedDataParallel with `torch.optim`": (OURS, DDP),
    POOL + "DistributedDataParallel with our optimizer": (OURS, OURS_DDP),
    POOL + "Hogwild with `torch.optim`": (OURS, HOGWILD),
    POOL + "one process with FBGEMM": (OURS, FBGEMM),
    POOL + "one process with our optimizer and `fuse`": (OURS, FUSED),
}
RATIOS = {
    IMPORT: (OURS_ALONE, ALONE),
    IMPORT_AND_FUSE: (FUSED, ALONE),
    "our optimizer and `fuse` vs. FBGEMM": (FUSED, FBGEMM),
    **POOL_RIVALS,
    POOL + "`SyncReplicas`": (OURS, SYNC),
}
RATIOS_WITH_STRAGGLERS = {
    "stragglers: pool vs. DistributedDataParallel with `torch.optim`": (OURS, DDP),
    "stragglers: pool vs. Hogwild with `torch.optim`": (OURS, HOGWILD),
    "stragglers: pool vs. `SyncReplicas`": (OURS, SYNC),
    "stragglers: pool vs. `SyncReplicas`, two of three": (OURS, BACKUP),
}
"""The rows of the summary. Each shows the speedup of the first system over the second."""
_LAST_STEPS = 5
"""The final loss is the mean over this many steps."""

Blocks = dict[str, list[dict[str, Any]]]


def run(options: Options) -> Report:
    report = Report("Training steps")
    if importlib.util.find_spec("torch") is None:
        report.text.append("skipped: the models need PyTorch; make bench RIVALS=1 installs it\n")
    else:
        cases = [*itertools.product(MODELS, OPTIMIZERS, [False]), ("towers", "adagrad", True)]
        for model, optimizer, stragglers in cases:
            flags = ["--stragglers"] * stragglers + ["--blocks=1"] * options.quick
            blocks = compare(model, optimizer, f"--steps={MODELS[model]}", *flags)
            column = f"{model}, {OPTIMIZERS[optimizer]}"
            title = column + ", stragglers" * stragglers
            report.data[title] = {name: _medians(runs) for name, runs in blocks.items()}
            report.text += [f"{title}:\n", phases_table(report.data[title])]
            report.figures += figures_of(column, blocks, _rows_of(model, stragglers))
        order = [*RATIOS, *RATIOS_WITH_STRAGGLERS]
        report.figures.sort(key=lambda figure: order.index(figure.case))
        report.text.append(figures_table(report.figures, "speedup"))
    return report


def _rows_of(model: str, stragglers: bool) -> dict[str, tuple[str, str]]:
    if stragglers:
        return RATIOS_WITH_STRAGGLERS
    rows = dict(RATIOS)
    if model == "towers":  # This model has no embedding bag, so `fuse` changes nothing.
        del rows[IMPORT_AND_FUSE]
    return rows


def compare(*arguments: str) -> Blocks:
    return output_of("benchmarks.step", *arguments)


def output_of(module: str, *arguments: str) -> Any:
    """Run a module in a subprocess, and decode the last line of JSON in its output."""
    command = [sys.executable, "-m", module, *arguments]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], stdout=subprocess.PIPE, text=True, check=True)
    lines = done.stdout.splitlines()
    last = max(i for i, line in enumerate(lines) if line.startswith(("{", "[")))
    for line in lines[last + 1 :]:  # Ray prints its own messages there at any time.
        print(line, file=sys.stderr)
    return json.loads(lines[last])


def figures_of(column: str, blocks: Blocks, rows: dict[str, tuple[str, str]]) -> list[Figure]:
    """Return the ratios of gradients used per second. Each ratio compares two blocks of the same turn."""
    rates = {name: np.array([run["gradients"] / run["step"] for run in runs]) for name, runs in blocks.items()}
    return [Figure.of(column, list(rates[a] / rates[b]), row) for row, (a, b) in rows.items() if {a, b} <= {*rates}]


def _medians(runs: list[dict[str, Any]]) -> dict[str, Any]:
    return {
        "step": statistics.median(run["step"] for run in runs),
        "gradients": statistics.median(run["gradients"] for run in runs),
        "phases": {name: statistics.median(run["phases"][name] for run in runs) for name in runs[0]["phases"]},
        "losses": np.median([run["losses"] for run in runs], 0).round(5).tolist(),
    }


def phases_table(systems: dict[str, Any]) -> str:
    """Return a table of each system's step time by phase, and its loss after equal steps and after equal time."""
    budget, rows = systems[OURS]["step"] * len(systems[OURS]["losses"]), []
    for name, one in systems.items():
        in_time = one["losses"][: max(1, round(budget / one["step"]))]
        phases = ", ".join(f"{phase} {seconds * 1e3:.1f}" for phase, seconds in one["phases"].items())
        losses = (f"{np.mean(losses[-_LAST_STEPS:]):.4f}" for losses in (one["losses"], in_time))
        rows.append([name, digits(one["step"] * 1e3), phases, *losses])
    return table(["system", "step, ms", "phases, ms", "loss, same steps", "loss, same time"], rows)
