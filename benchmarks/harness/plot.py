"""The plots of the README and of docs/benchmarks.md."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from benchmarks.step.names import ALONE, DDP, FBGEMM, FUSED, HOGWILD, OURS

STEP_PANELS = ("towers, Adagrad", "dlrm, Adagrad")
_PHASE_COLORS = {"gradient": "#b0b7c3", "optimizer": "#e8833a", "apply, merge, wake-up": "#2f6fde"}

Panels = dict[str, dict[str, dict[str, dict[int, float]]]]
"""Values by model, measurement, variant and number of ranks."""


def _pyplot() -> Any:
    import matplotlib

    matplotlib.use("Agg")
    matplotlib.rcParams["svg.hashsalt"] = "gradquorum"  # A fixed salt makes the SVG deterministic.
    matplotlib.rcParams["svg.fonttype"] = "none"
    from matplotlib import pyplot

    return pyplot


def _save(figure: Any, path: str) -> str:
    figure.savefig(path, metadata={"Date": None} if path.endswith(".svg") else None)
    return f"drawn: {path}"


def draw_rows(rows: list[int], lines: dict[str, list[float]], path: str) -> str:
    """Plot step time in milliseconds vs. the number of rows in a table."""
    figure, axes = _pyplot().subplots(figsize=(7, 4), layout="constrained")
    for (label, milliseconds), color in zip(lines.items(), _PHASE_COLORS.values(), strict=True):
        axes.loglog(rows, milliseconds, "o-", color=color, label=label)
    axes.set(xlabel="rows in the table (width 16, batches of 256)", ylabel="training step with Adam, ms")
    for axis in axes.xaxis, axes.yaxis:
        axis.set_major_formatter("{x:,.10g}")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    return _save(figure, path)


def draw_metrics(panels: dict[tuple[str, str], dict[str, list[list[float]]]], path: str) -> str:
    """Plot a held-out metric vs. time. `panels` maps a title and a metric to each variant's points, ours last."""
    figure, grid = _pyplot().subplots(2, len(panels) // 2, figsize=(8, 5.6), layout="constrained")
    gray, orange, blue = _PHASE_COLORS.values()
    styles = {"color": gray}, {"color": orange}, {"color": orange, "linestyle": "--"}, {"color": blue, "linewidth": 2.5}
    for axes, ((title, metric), curves) in zip(grid.flat, panels.items(), strict=True):
        for (variant, points), style in zip(curves.items(), styles, strict=True):
            axes.plot(*zip(*points, strict=True), label=variant, marker="o", markevery=[-1], **style)
        axes.set(title=title, xlabel="seconds", ylabel=f"held-out {metric}", xlim=(0, None))
        axes.spines[["top", "right"]].set_visible(False)
    figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False)
    return _save(figure, path)


def draw_ranks(panels: Panels, ranks: Sequence[int], path: str) -> str:
    """Plot three measurements vs. the number of ranks, with a row of panels for each model."""
    figure, grid = _pyplot().subplots(
        len(panels), 3, figsize=(11, 3.6 * len(panels)), layout="constrained", squeeze=False
    )
    colors = dict(zip(("replicated", "TorchRec", "sharded"), _PHASE_COLORS.values(), strict=True))
    colors["ColwiseParallel"] = "tab:purple"
    handles = {}
    for row, (title, measurements) in zip(grid, panels.items(), strict=True):
        for axes, (measurement, lines) in zip(row, measurements.items(), strict=False):
            for label, points in lines.items():
                variant, optimizer = label.split(", ")
                style = "o-" if optimizer == "Adam" else "s--"
                (handles[label],) = axes.plot(list(points), list(points.values()), style, color=colors[variant])
            axes.set(title=title, xlabel="ranks", xticks=ranks, ylabel=measurement, ylim=(0, 1.1 * axes.dataLim.y1))
            axes.spines[["top", "right"]].set_visible(False)
    figure.legend(handles.values(), handles.keys(), loc="outside lower center", ncols=5, frameon=False)
    return _save(figure, path)


def draw_steps(comparisons: dict[str, Any], path: str) -> str:
    """Plot each system's step time, split by phase."""
    figure, panels = _pyplot().subplots(1, 2, figsize=(11, 4.6), layout="constrained", sharey=True)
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
    return _save(figure, path)


def draw_losses(comparisons: dict[str, Any], path: str) -> str:
    """Plot each system's loss vs. training time."""
    titles = [title for title in comparisons if "stragglers" not in title]
    figure, panels = _pyplot().subplots(1, len(titles), figsize=(12, 3.6), layout="constrained")
    colors = {name: f"C{i}" for i, name in enumerate((OURS, FUSED, DDP, HOGWILD, ALONE, FBGEMM))}
    for axes, title in zip(panels, titles, strict=True):
        for name, one in comparisons[title].items():
            if name in colors:
                axes.plot(one["step"] * np.arange(len(one["losses"])), one["losses"], color=colors[name], label=name)
        axes.set(title=title, xlabel="seconds")
    panels[0].set_ylabel("loss on unseen batches")
    figure.legend(*panels[0].get_legend_handles_labels(), loc="outside lower center", ncols=4, frameon=False)
    return _save(figure, path)


def draw(shapes: dict[str, Any], path: str) -> str:
    """Plot each rival's time divided by ours (with `copy=True`), and return a status message."""
    try:
        pyplot = _pyplot()
    except ModuleNotFoundError:
        return f"{path} was not drawn: matplotlib is not installed"
    names = list(next(iter(shapes.values()))["times_ours_copying"])
    figure, axes = pyplot.subplots(figsize=(10, 4.5), layout="constrained")
    width = 0.8 / len(names)
    for i, name in enumerate(names):
        ratios = [case["times_ours_copying"][name] for case in shapes.values()]
        axes.bar([x + (i - (len(names) - 1) / 2) * width for x in range(len(shapes))], ratios, width, label=name)
    axes.axhline(1, color="black", linewidth=1)
    axes.set_yscale("log")
    axes.set_xticks(range(len(shapes)), list(shapes))
    axes.set_ylabel("time / gradquorum's")
    axes.set_title("Applying a round of gradients and taking their mean")
    figure.legend(loc="outside lower center", ncols=len(names), fontsize="small", frameon=False)
    return _save(figure, path)
