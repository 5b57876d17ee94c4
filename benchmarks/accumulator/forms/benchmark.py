"""How much longer does a round take if its gradients are not bare NumPy arrays with int64 ids?"""

from __future__ import annotations

import importlib.util
from collections.abc import Mapping

from benchmarks.accumulator.cases import Case
from benchmarks.accumulator.forms.jobs import BARE, FORMS
from benchmarks.accumulator.rivals import check_equal
from benchmarks.harness import tuning
from benchmarks.harness.measure import Timing, interleave, ratios
from benchmarks.harness.report import Figure, Options, Report, figures_tables

TITLE = "A round with each form of gradient, as a multiple of the time with bare arrays"
CASE = Case("forms", 256, 32, 4, 100_000, zipf=False, unique=False)
BUDGET_SECONDS = 20.0


def missing() -> dict[str, str]:
    """Return a message for each form whose framework is not installed, by the form's name."""
    return {
        name: f"skipped: {name} ({form.package} is not installed)"
        for name, form in FORMS.items()
        if importlib.util.find_spec(form.package) is None
    }


def run(options: Options) -> Report:
    with tuning.process(is_tuned=True, TF_CPP_MIN_LOG_LEVEL="3", JAX_PLATFORMS="cpu") as process:
        return process.submit(compare, quick=options.quick).result()


def compare(*, quick: bool) -> Report:
    skipped = missing()
    gradients, shape = CASE.gradients(), (CASE.table, CASE.dim)
    jobs = {name: form.prepare(gradients, shape) for name, form in FORMS.items() if name not in skipped}
    check_equal(jobs)
    timings = interleave(jobs, budget=BUDGET_SECONDS, quick=quick, anchors=[BARE])
    figures = figures_of(timings)
    data = {name: timing.to_json() for name, timing in timings.items()}
    return Report(TITLE, [*skipped.values(), figures_tables(figures)], figures, data)


def figures_of(timings: Mapping[str, Timing]) -> list[Figure]:
    """Return each form's time for one table, and its ratio to the time with bare arrays."""
    figures = []
    for name, timing in timings.items():
        per_table = Timing([seconds / FORMS[name].num_tables for seconds in timing.samples], timing.times)
        figures.append(Figure.of("round, us", [seconds * 1e6 for seconds in per_table.samples], name, "form"))
        if name != BARE:
            figures.append(Figure.of(f"form / {BARE}", ratios(per_table, timings[BARE]), name, "form"))
    return figures
