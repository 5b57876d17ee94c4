"""The plots of the step times and of the losses."""

from __future__ import annotations

from typing import Any

import numpy as np

from benchmarks.harness.plot import COLORS, load_pyplot, save
from benchmarks.step.names import ALONE, DDP, FBGEMM, FUSED, HOGWILD, OURS

STEP_PANELS = ("towers, Adagrad", "dlrm, Adagrad")
_PHASE_COLORS = dict(zip(("gradient", "optimizer", "apply, merge, wake-up"), COLORS, strict=True))


def draw_steps(comparisons: dict[str, Any], path: str) -> str:
    """Plot each system's step time, split by phase."""
    figure, panels = load_pyplot().subplots(1, 2, figsize=(11, 4.6), layout="constrained", sharey=True)
    order = sorted(comparisons[STEP_PANELS[0]], key=lambda name: -comparisons[STEP_PANELS[0]][name]["step"])
    for axes, title in zip(panels, STEP_PANELS, strict=True):
        systems, left = [comparisons[title][name] for name in order], np.zeros(len(order))
        totals = np.array([1e3 * one["step"] for one in systems])
        shares = [
            {phase: time / sum(one["phases"].values()) for phase, time in one["phases"].items()} for one in systems
        ]
        for phase, color in _PHASE_COLORS.items():
            widths = totals * [sum(share.get(part, 0) for part in phase.split(", ")) for share in shares]
            bars = axes.barh(order, widths, left=left, color=color, label=phase)
            left += widths
        axes.bar_label(bars, [f"{total:.0f}" for total in totals], padding=3)
        axes.set(title=title, xlabel="step, ms", xlim=(0, 1.1 * totals.max()))
        axes.spines[["top", "right"]].set_visible(False)
    for label in panels[0].get_yticklabels():
        label.set_fontweight("bold" if label.get_text() == OURS else "normal")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)
    return save(figure, path)


def draw_losses(comparisons: dict[str, Any], path: str) -> str:
    """Plot each system's loss vs. training time."""
    titles = [title for title in comparisons if "stragglers" not in title]
    figure, panels = load_pyplot().subplots(1, len(titles), figsize=(12, 3.6), layout="constrained")
    colors = {name: f"C{i}" for i, name in enumerate((OURS, FUSED, DDP, HOGWILD, ALONE, FBGEMM))}
    for axes, title in zip(panels, titles, strict=True):
        for name, one in comparisons[title].items():
            if name in colors:
                axes.plot(one["step"] * np.arange(len(one["losses"])), one["losses"], color=colors[name], label=name)
        axes.set(title=title, xlabel="seconds")
    panels[0].set_ylabel("loss on unseen batches")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False)
    return save(figure, path)
