"""The benchmark of training steps in one session times programs that train, ends their threads, and shows losses."""

import contextlib
import importlib.util
import threading

import pytest

from benchmarks.accumulator.drop_in.steps import benchmark as bench
from benchmarks.harness.measure import Timing
from benchmarks.harness.report import Options
from benchmarks.pages import docs, readme

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

TINY = bench.Case(2, 8, 2, 4)
APIS = bench.ACCUMULATORS, bench.OPTIMIZER


@pytest.fixture
def training():
    pytest.importorskip("tensorflow")
    return importlib.import_module("benchmarks.accumulator.drop_in.steps.training")


def figures_of(case, api):
    timings = {bench.THEIRS: Timing([0.002 * bench.STEPS_PER_CALL], [0.0])}
    timings[bench.OURS] = Timing([0.008 * bench.STEPS_PER_CALL], [0.0])
    return bench.figures_of(case, api, timings)


def test_slower_step_is_a_loss_in_the_overview():
    figures = figures_of(TINY, bench.OPTIMIZER)
    assert [figure.cell() for figure in figures] == ["2.00", "0.250"]
    [row] = [line.replace("|", " ").split() for line in readme.overview({"session_steps": figures}).splitlines()[2:]]
    assert (row[0], row[-1]) == ("lose", "0.25")


def test_every_case_is_published_with_accumulators_and_with_the_optimizer():
    published = docs.figures_by_benchmark(docs.stored())["session_steps"]
    expected = [figure for case in bench.CASES for api in APIS for figure in figures_of(case, api)]
    assert [(one.case, one.what) for one in published] == [(one.case, one.what) for one in expected]


def test_missing_tensorflow_skips_the_benchmark(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda *_: None)
    assert bench.run(Options([], [], quick=True, profile=False)).text == ["skipped: tensorflow is not installed\n"]


@pytest.mark.frameworks
@pytest.mark.usefixtures("training")
@pytest.mark.parametrize("api", APIS)
def test_both_libraries_train_and_end_their_threads(api):
    before = set(threading.enumerate())
    assert list(bench.measure(TINY, api, quick=True)) == [bench.THEIRS, bench.OURS]
    names = [thread.name for thread in set(threading.enumerate()) - before]
    assert [name for name in names if name.startswith(("QueueRunner", "ThreadPoolExecutor"))] == []


@pytest.mark.frameworks
@pytest.mark.parametrize(("rate", "words"), [(0.0, "a variable has not changed"), (-0.01, "the loss went from")])
def test_program_that_does_not_learn_is_rejected(training, monkeypatch, rate, words):
    monkeypatch.setattr(training, "LEARNING_RATE", rate)
    with contextlib.closing(training.Training(TINY, bench.ACCUMULATORS, bench.THEIRS)) as run:
        run.train()
        with pytest.raises(AssertionError, match=words):
            run.check()
