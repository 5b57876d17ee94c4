"""`gradquorum demo --study`: validates the options, runs the study, and writes its results."""

from __future__ import annotations

from pathlib import Path

import click
from click.core import ParameterSource

from gradquorum.cli.demo.report import Report
from gradquorum.cli.demo.study import Curve, StudySettings, run_study
from gradquorum.cli.demo.study_report import plot, show, write_json
from gradquorum.cli.demo.training import Examples, Settings

STUDY_SECONDS = 5  # The default of --compare in a study.
STUDY_STRAGGLER = 200  # The default of --straggler in a study: the extra delay of a slow gradient, in milliseconds.


def check_study(settings: Settings, folder: Path, num_seeds: int, seconds: int) -> StudySettings:
    """Validate the options of a study, create its output folder, and return its settings."""
    if not seconds:
        raise click.BadParameter("a study needs at least 1 second", param_hint="'--compare'")
    if settings.workers < 2:
        raise click.BadParameter("a study needs at least 2 workers", param_hint="'--workers'")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "study.json").touch()
    except OSError as error:
        raise click.BadParameter(f"cannot write to {folder}: {error.strerror}", param_hint="'--study'") from None
    straggler = settings.straggler
    if click.get_current_context().get_parameter_source("straggler") is ParameterSource.DEFAULT:
        straggler = STUDY_STRAGGLER / 1000
    if click.get_current_context().get_parameter_source("compare") is ParameterSource.DEFAULT:
        seconds = STUDY_SECONDS
    required = settings.workers - 1
    if isinstance(settings.required, int):
        required = min(settings.required, required)
    return StudySettings(
        workers=settings.workers,
        required=required,
        seconds=seconds,
        straggler=straggler,
        dim=settings.dim,
        seed=settings.seed,
        num_seeds=num_seeds,
        engine=settings.engine,
    )


def make_study(examples: Examples, settings: StudySettings, folder: Path, report: Report) -> None:
    """Compare the regimes across delay models and seeds. Print the results, and write them to files."""
    num_trials = len(settings.stragglers) * len(settings.regimes) * len(settings.seeds)
    report.line(f"{num_trials} training runs of {settings.seconds:g} s each; {settings.engine} engine")

    def on_trial(curve: Curve) -> None:
        text = f"{curve.steps} steps, loss {curve.losses[-1]:.3f}"
        report.line(f"stragglers {curve.stragglers}, seed {curve.seed}, {curve.regime}: {text}")

    curves = run_study(examples, settings, on_trial)
    show(report, curves, settings)
    write_json(folder / "study.json", curves, settings)
    written = ["study.json"]
    try:
        plot([folder / "study.svg", folder / "study.png"], curves, settings)
        written += ["study.svg", "study.png"]
    except ModuleNotFoundError:
        report.line("no plots: matplotlib is missing: pip install matplotlib")
    report.line(f"written to {click.format_filename(folder)}: {', '.join(written)}")
