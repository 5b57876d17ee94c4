"""The Keras benchmark compares variants that train the same model, under fair conditions."""

import json
import multiprocessing
import sys
import threading

import numpy as np
import pytest

from benchmarks.harness import crew, tuning
from benchmarks.harness.variants import OURS, TUNED, UNMODIFIED
from benchmarks.keras_fit import benchmark as bench_keras
from benchmarks.keras_fit import cases, timing
from benchmarks.keras_fit.cases import CASES, NUM_LATE_TURNS, VARIANTS
from benchmarks.pages import docs
from benchmarks.real_data.data import Examples


def run_with(step_seconds, loss=1.0):
    seconds = [3.0] + [10 * step_seconds] * NUM_LATE_TURNS
    steps = [1] + [10] * NUM_LATE_TURNS
    metrics = {"loss": loss, "accuracy": 0.75, "constant_accuracy": 0.5}
    return {"steps": steps, "seconds": seconds, "total_seconds": sum(seconds), "peak_bytes": 2e9, **metrics}


def test_tracing_counts_toward_the_run_but_not_toward_a_late_step():
    runs = {UNMODIFIED: run_with(0.5), TUNED: run_with(0.1), OURS: run_with(0.02)}
    figures = bench_keras.figures_of({"case": {"num_steps": 51, "runs": runs}})
    medians = {(figure.corner, figure.what): figure.median for figure in figures}
    speedups = "vs. unmodified", "vs. tuned"
    assert [medians["training run", what] for what in ("ours, s", *speedups)] == pytest.approx([4, 7, 2])
    assert [medians["late step", what] for what in ("ours, ms", *speedups)] == pytest.approx([20, 25, 5])
    assert medians["peak memory, MB", OURS] == 2000


def test_late_speedup_lies_within_its_range_after_one_slow_turn():
    runs = {UNMODIFIED: run_with(0.5), TUNED: run_with(0.1), OURS: run_with(0.02)}
    runs[OURS]["seconds"][-1] *= 2
    figures = bench_keras.figures_of({"case": {"num_steps": 0, "num_rows": 0, "runs": runs}})
    assert [figure.cell() for figure in figures if figure.what == "vs. tuned"] == ["4.17 (2.50-5.00)"]


@pytest.mark.parametrize("loss", [1.01, float("nan")])
def test_variant_with_another_loss_is_rejected(loss):
    runs = {UNMODIFIED: run_with(1), TUNED: run_with(1), OURS: run_with(1, loss)}
    with pytest.raises(AssertionError, match="ours: the held-out loss differs"):
        bench_keras.check_losses("case", runs)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_our_late_turns_follow_400_steps(case):
    turns = {variant: cases.turns_of(case, variant, quick=False) for variant in VARIANTS}
    assert sum(turns[OURS][:-NUM_LATE_TURNS]) >= 400
    assert len({len(steps) for steps in turns.values()}) == 1
    if case.num_steps:
        assert {sum(steps) for steps in turns.values()} == {case.num_steps}


def test_constant_guess_is_the_most_frequent_training_label():
    training, held_out = (Examples(np.zeros(4), np.array(labels)) for labels in ([2, 2, 0, 1], [2, 1, 1, 1]))
    assert cases.Dataset(training, held_out, []).constant_accuracy() == 0.25


def test_published_trainings_are_far_better_than_a_constant_guess():
    results = docs.stored()[docs.KERAS]["questions"]["keras"]
    runs = [run for case in CASES if case.num_steps for run in results[case.name]["runs"].values()]
    assert min(run["accuracy"] - run["constant_accuracy"] for run in runs) > 0.2


def test_only_tuned_keras_has_its_memory_tuned(monkeypatch):
    tunings = {tuning.HUGE_PAGES, "GLIBC_TUNABLES", "MALLOC_ARENA_MAX"}
    for name in tunings:
        monkeypatch.setenv(name, "1")
    found = {variant: tunings & timing.variables(variant).keys() for variant in VARIANTS}
    assert found == {UNMODIFIED: set(), TUNED: {"GLIBC_TUNABLES"}, OURS: set()}
    assert "glibc.malloc.mmap_max=0" in timing.variables(TUNED)["GLIBC_TUNABLES"].split(":")
    assert timing.variables(OURS, tunes_ours=True) == timing.variables(TUNED)


class Worker(threading.Thread):
    """Stands in for a process, which would take long to import TensorFlow."""

    def kill(self):
        assert not self.is_alive()


def start_thread(target, *arguments):
    here, there = multiprocessing.Pipe()
    worker = Worker(target=target, args=(there, *arguments), daemon=True)
    worker.start()
    assert here.poll(crew.ANSWER_SECONDS)  # The threads share Keras's seed, so they build their models in order.
    return worker, here


@pytest.mark.long
@pytest.mark.frameworks
@pytest.mark.linux
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_all_variants_are_timed_and_reach_the_same_loss(monkeypatch):
    pytest.importorskip("tensorflow")
    pytest.importorskip("keras", minversion="3")
    monkeypatch.setattr(crew, "start", start_thread)
    monkeypatch.setattr(sys, "dont_write_bytecode", sys.dont_write_bytecode)  # A worker changes this.
    case = cases.Case(cases.SYNTHETIC, "Adam", steps_per_turn=1, num_steps=6, num_rows=10_000)
    results = json.loads(json.dumps(bench_keras.measure([case], quick=True)))
    runs = results[case.name]["runs"]
    assert [run["loss"] for run in runs.values()] == pytest.approx([runs[UNMODIFIED]["loss"]] * 3, rel=1e-4)
    assert min(figure.median for figure in bench_keras.figures_of(results)) > 0
