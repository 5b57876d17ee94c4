"""The output of `gradquorum demo --study`: a printed summary, JSON, and plots if matplotlib is installed."""

from __future__ import annotations

import json
import os
import platform
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import numpy as np
from rich.table import Table

from gradquorum import __version__
from gradquorum.cli.demo.report import Report
from gradquorum.cli.demo.study import Curve, Spread, Stragglers, StudySettings
from gradquorum.core.engine import engine_name

MIN_SPEEDUP = 1.05  # A speedup or slowdown counts only if it exceeds this ratio for every seed.


@dataclass(frozen=True)
class Row:
    """The results of one regime under one delay model, across seeds.

    Attributes:
        stragglers: the name of the delay model.
        stale_share: the fraction of gradients that were dropped because they arrived too late.
        lag: the mean number of steps between reading the parameters and using the resulting gradient.
        seconds_to_target: the time to reach the target loss. The target is the lowest loss that all runs under this
            delay model reached.
        gradients_to_target: the number of gradients used to reach the target loss.
    """

    stragglers: str
    regime: str
    steps_per_second: Spread
    gradients_per_step: Spread
    stale_share: Spread
    lag: Spread
    loss: Spread
    seconds_to_target: Spread
    gradients_to_target: Spread


def target_loss(curves: Sequence[Curve]) -> float:
    """Return the lowest loss that all of the curves reached."""
    return max(min(curve.losses) for curve in curves)


def reached(curve: Curve, target: float) -> tuple[float, float]:
    """Return the seconds and the number of gradients at which a curve reached `target`, by linear interpolation."""
    losses = np.minimum.accumulate(curve.losses)
    last = int(np.argmax(losses <= target))
    if last == 0:
        return curve.seconds[0], float(curve.gradients[0])
    part = (losses[last - 1] - target) / (losses[last - 1] - losses[last])
    return tuple(  # type: ignore[return-value]
        float(numbers[last - 1] + part * (numbers[last] - numbers[last - 1]))
        for numbers in (curve.seconds, curve.gradients)
    )


def summarise(curves: Sequence[Curve], settings: StudySettings) -> list[Row]:
    """Return one row per delay model and regime."""
    rows = []
    for stragglers in settings.stragglers:
        under = [curve for curve in curves if curve.stragglers == stragglers.name]
        target = target_loss(under)
        for regime in settings.regimes:
            mine = [curve for curve in under if curve.regime == regime.name]
            when = [reached(curve, target) for curve in mine]
            rows.append(
                Row(
                    stragglers.name,
                    regime.name,
                    Spread.of([curve.steps / max(curve.seconds[-1], 1e-9) for curve in mine]),
                    Spread.of([curve.gradients[-1] / max(curve.steps, 1) for curve in mine]),
                    Spread.of([curve.stale / max(curve.stale + curve.gradients[-1], 1) for curve in mine]),
                    Spread.of([curve.lag for curve in mine]),
                    Spread.of([curve.losses[-1] for curve in mine]),
                    Spread.of([seconds for seconds, _ in when]),
                    Spread.of([gradients for _, gradients in when]),
                )
            )
    return rows


def verdicts(curves: Sequence[Curve], settings: StudySettings) -> list[str]:
    """Return one line per delay model and regime, which says whether the regime beat waiting for all workers."""
    lines = []
    everybody, *others = (regime.name for regime in settings.regimes)
    for stragglers in settings.stragglers:
        under = [curve for curve in curves if curve.stragglers == stragglers.name]
        target = target_loss(under)
        seconds = {(curve.regime, curve.seed): reached(curve, target)[0] for curve in under}
        for regime in others:
            ratios = Spread.of([seconds[everybody, seed] / max(seconds[regime, seed], 1e-9) for seed in settings.seeds])
            if settings.num_seeds < 3:
                verdict = "too few seeds to say more"
            elif ratios.least > MIN_SPEEDUP:
                verdict = "it was faster"
            elif ratios.most < 1 / MIN_SPEEDUP:
                verdict = "it was slower"
            else:
                verdict = "no difference beyond the spread"
            lines.append(
                f"stragglers {stragglers.name}: {regime} had a speedup of {ratios.median:.2f} vs. {everybody} to loss "
                f"{target:.3f} (seeds: {ratios.least:.2f} to {ratios.most:.2f}): {verdict}"
            )
    return lines


def show(report: Report, curves: Sequence[Curve], settings: StudySettings) -> None:
    """Print the tables and the verdicts."""
    rows = summarise(curves, settings)
    for stragglers in settings.stragglers:
        mine = [row for row in rows if row.stragglers == stragglers.name]
        target = target_loss([curve for curve in curves if curve.stragglers == stragglers.name])
        table = Table(title=_title(stragglers), title_justify="left", title_style="")
        table.add_column("")
        for row in mine:
            table.add_column(row.regime, justify="right")
        for what, attribute, form in (
            ("steps/s", "steps_per_second", ".1f"),
            ("gradients/step", "gradients_per_step", ".1f"),
            ("stale share", "stale_share", ".0%"),
            ("lag, steps", "lag", ".1f"),
            ("loss at the end", "loss", ".3f"),
            (f"s to loss {target:.3f}", "seconds_to_target", ".2f"),
            ("gradients to that loss", "gradients_to_target", ".0f"),
        ):
            table.add_row(what, *(_text(getattr(row, attribute), form) for row in mine))
        report.console.print(table)
    report.line(f"median over {settings.num_seeds} seeds (min-max); {settings.seconds:g} s each")
    for line in verdicts(curves, settings):
        report.line(line)


def _title(stragglers: Stragglers) -> str:
    return f"stragglers {stragglers.name}: {stragglers.words}"


def _text(spread: Spread, form: str) -> str:
    if spread.least == spread.most:
        return f"{spread.median:{form}}"
    return f"{spread.median:{form}} ({spread.least:{form}}-{spread.most:{form}})"


def write_json(path: Path, curves: Sequence[Curve], settings: StudySettings) -> None:
    """Write the curves, their summary, and the settings and machine that produced them."""
    found: dict[str, Any] = {
        "version": __version__,
        "engine": settings.engine or engine_name,
        "machine": {"system": platform.platform(), "python": platform.python_version(), "cores": os.cpu_count()},
        "settings": asdict(settings),
        "stragglers": {stragglers.name: stragglers.words for stragglers in settings.stragglers},
        "summary": [asdict(row) for row in summarise(curves, settings)],
        "verdicts": verdicts(curves, settings),
        "trials": [asdict(curve) for curve in curves],
    }
    path.write_text(json.dumps(found, indent=1) + "\n", encoding="utf-8")


def plot(paths: Sequence[Path], curves: Sequence[Curve], settings: StudySettings) -> None:
    """Plot loss vs. seconds and vs. gradients, with one row per delay model. Show the median and range across seeds.

    Raises:
        ModuleNotFoundError: matplotlib is not installed.
    """
    from matplotlib.figure import Figure  # Avoid pyplot, which has windows and global state.

    figure = Figure(figsize=(10, 7), layout="constrained")
    axes = figure.subplots(len(settings.stragglers), 2, sharey="row", squeeze=False)
    for line, stragglers in zip(axes, settings.stragglers, strict=True):
        for axis, (attribute, label) in zip(
            line, (("seconds", "seconds"), ("gradients", "gradients used")), strict=True
        ):
            for regime in settings.regimes:
                mine = [c for c in curves if (c.stragglers, c.regime) == (stragglers.name, regime.name)]
                grid = np.linspace(0, min(getattr(curve, attribute)[-1] for curve in mine), 100)
                losses = np.array([np.interp(grid, getattr(curve, attribute), curve.losses) for curve in mine])
                (drawn,) = axis.plot(grid, np.median(losses, axis=0), label=regime.name)
                axis.fill_between(
                    grid, losses.min(axis=0), losses.max(axis=0), alpha=0.2, color=drawn.get_color(), linewidth=0
                )
            axis.set_xlabel(label)
            axis.grid(alpha=0.3)
        line[0].set_ylabel("held-out loss")
        line[0].set_title(_title(stragglers), loc="left", fontsize="medium")
        line[1].legend()
    figure.suptitle(
        f"{settings.workers} workers, {settings.num_seeds} seeds: median and range; engine "
        f"{settings.engine or engine_name}, gradquorum {__version__}"
    )
    for path in paths:
        figure.savefig(path, dpi=120)
