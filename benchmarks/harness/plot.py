"""The plots of the README and of the benchmarks' pages."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

COLORS = "#b0b7c3", "#e8833a", "#2f6fde"
"""Gray, orange and blue."""

Panels = dict[str, dict[str, dict[str, dict[int, float]]]]
"""Values by model, measurement, variant and number of ranks."""


class Curves(NamedTuple):
    """The time of a step at each size of a table, in milliseconds. `lines` has unmodified, tuned and ours, in order."""

    framework: str
    model: str
    rows: list[int]
    lines: list[list[float]]


def load_pyplot() -> Any:
    import matplotlib

    matplotlib.use("Agg")
    matplotlib.rcParams["svg.hashsalt"] = "gradquorum"  # A fixed salt makes the SVG deterministic.
    matplotlib.rcParams["svg.fonttype"] = "none"
    from matplotlib import pyplot

    return pyplot


def save(figure: Any, path: str) -> str:
    figure.savefig(path, metadata={"Date": None} if path.endswith(".svg") else None)
    return f"drawn: {path}"


def draw_rows(panels: Sequence[Curves], path: str) -> str:
    """Plot step time vs. the number of rows in a table, with one panel for each framework."""
    size = 4.6 * len(panels), 3.8
    figure, grid = load_pyplot().subplots(1, len(panels), figsize=size, layout="constrained", squeeze=False)
    for axes, curves in zip(grid.flat, panels, strict=True):
        for label, line, color in zip(("unmodified", "tuned", "gradquorum"), curves.lines, COLORS, strict=True):
            axes.loglog(curves.rows, line, "o-", color=color, label=label)
        axes.set(title=curves.framework, xlabel=f"rows in the table ({curves.model})", ylabel="step with Adam, ms")
        axes.xaxis.set_major_formatter(lambda rows, _: f"{rows / 1e6:g} M" if rows >= 1e6 else f"{rows:,.0f}")
        axes.yaxis.set_major_formatter("{x:,.10g}")
        axes.spines[["top", "right"]].set_visible(False)
        axes.legend(frameon=False)
    return save(figure, path)


def draw_metrics(panels: dict[tuple[str, str], dict[str, list[list[float]]]], path: str) -> str:
    """Plot a held-out metric vs. time. `panels` maps a title and a metric to each variant's points, ours last."""
    figure, grid = load_pyplot().subplots(2, len(panels) // 2, figsize=(8, 5.6), layout="constrained")
    gray, orange, blue = COLORS
    styles = {"color": gray}, {"color": orange}, {"color": blue, "linewidth": 2.5}
    for axes, ((title, metric), curves) in zip(grid.flat, panels.items(), strict=True):
        for (variant, points), style in zip(curves.items(), styles, strict=True):
            axes.plot(*zip(*points, strict=True), label=variant, marker="o", markevery=[-1], **style)
        axes.set(title=title, xlabel="seconds", ylabel=f"held-out {metric}", xlim=(0, None))
        axes.spines[["top", "right"]].set_visible(False)
    figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)
    return save(figure, path)


def draw_ranks(panels: Panels, ranks: Sequence[int], path: str) -> str:
    """Plot three measurements vs. the number of ranks, with a row of panels for each model."""
    figure, grid = load_pyplot().subplots(
        len(panels), 3, figsize=(11, 3.6 * len(panels)), layout="constrained", squeeze=False
    )
    colors = dict(zip(("replicated", "TorchRec", "sharded"), COLORS, strict=True))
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
    return save(figure, path)


def draw(shapes: dict[str, Any], path: str) -> str:
    """Plot each rival's time divided by ours (with `copy=True`), and return a status message."""
    try:
        pyplot = load_pyplot()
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
    return save(figure, path)
