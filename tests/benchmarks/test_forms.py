"""The benchmarks of the forms of a gradient and of the TensorFlow drop-in compare equal work, and show losses."""

import importlib.util

import pytest

from benchmarks.accumulator.cases import CASES
from benchmarks.accumulator.drop_in import benchmark as bench_drop_in
from benchmarks.accumulator.forms import benchmark as bench_forms
from benchmarks.accumulator.forms.jobs import BARE, FORMS
from benchmarks.accumulator.rivals import TENSORFLOW, check_equal
from benchmarks.harness.measure import Timing
from benchmarks.harness.report import Options
from benchmarks.pages import docs, readme

QUICK = Options([], [], quick=True, profile=False)


@pytest.fixture
def no_frameworks(monkeypatch):
    find_spec = importlib.util.find_spec
    hidden = "tensorflow", "torch", "jax"
    monkeypatch.setattr(
        importlib.util, "find_spec", lambda name, *rest: None if name in hidden else find_spec(name, *rest)
    )


def timing_of(seconds):
    return Timing([seconds], [0.0])


@pytest.mark.parametrize("wrong", [([2], [[0.5]]), ([1], [[0.5000001]])])
def test_job_with_other_ids_or_rows_is_rejected(wrong):
    with pytest.raises(AssertionError, match="second"):
        check_equal({"first": lambda: ([1], [[0.5]]), "second": lambda: wrong})


def test_time_of_a_group_is_divided_among_its_tables():
    group = "group of 2, per table"
    figures = bench_forms.figures_of({BARE: timing_of(1e-4), group: timing_of(3e-4)})
    assert [(figure.case, figure.cell()) for figure in figures] == [(BARE, "100"), (group, "150"), (group, "1.50")]


def test_slower_drop_in_is_a_loss_in_the_overview():
    timings = {TENSORFLOW: timing_of(1.0), "eager": timing_of(0.5), "session": timing_of(4.0)}
    overview = readme.overview({"drop_in": bench_drop_in.figures_of(CASES["small"], timings)})
    [row] = [line.replace("|", " ").split() for line in overview.splitlines()[2:]]
    assert (row[0], row[-3:]) == ("mixed", ["0.25", "to", "2.0"])


@pytest.mark.slow
@pytest.mark.usefixtures("no_frameworks")
def test_each_form_is_timed_or_named_as_skipped():
    report = bench_forms.compare(quick=True)
    assert list(report.data) == [name for name, form in FORMS.items() if form.package == "numpy"]
    assert "skipped: JAX arrays (jax is not installed)" in report.text


@pytest.mark.usefixtures("no_frameworks")
def test_missing_framework_skips_the_drop_in_and_prevents_publishing():
    assert bench_drop_in.run(QUICK).text == ["skipped: tensorflow is not installed\n"]
    assert "skipped: JAX arrays (jax is not installed)" in docs.missing(["forms"])


@pytest.mark.frameworks
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize(("name", "module"), [("forms", bench_forms), ("drop_in", bench_drop_in)])
def test_quick_run_has_the_published_rows_and_columns(name, module):
    for package in "tensorflow", "torch", "jax":
        pytest.importorskip(package)
    published = docs.figures_by_benchmark(docs.stored())[name]
    measured = module.compare(quick=True).figures
    assert [(one.case, one.what) for one in measured] == [(one.case, one.what) for one in published]
