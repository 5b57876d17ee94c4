"""The benchmark of dense steps times systems that train to the same parameters, and shows losses."""

import itertools

import numpy as np
import pytest

from benchmarks.accumulator.dense_steps import benchmark, systems
from benchmarks.accumulator.whole_rounds.timing import Turns
from benchmarks.harness.network import is_confined
from benchmarks.pages import docs, readme
from gradquorum.core.engine import available_engines

CASE, ONCE, ENGINE = systems.Case(3, 16), Turns(1, 0.0), available_engines()[0]


def descend(gradient):
    values = np.zeros(len(gradient))
    while True:
        values -= gradient
        yield values.copy


def test_system_that_misses_a_worker_in_one_element_is_rejected():
    mean = systems.MEAN_GRADIENT
    benchmark.alternate({"right": descend([mean, mean])}, ONCE)
    with pytest.raises(AssertionError):
        benchmark.alternate({"wrong": descend([mean, CASE.gradient(0)["tensor0"][0]])}, ONCE)


def test_slower_steps_are_a_loss_in_the_overview():
    times = {benchmark.RAY: {CASE.label: {benchmark.OURS: [4.0], benchmark.ACTOR: [1.0]}}}
    overview = readme.overview({"dense_steps": list(benchmark.round_figures(times, "step"))})
    [row] = [line.replace("|", " ").split() for line in overview.splitlines()[2:]]
    assert (row[0], row[-1]) == ("lose", "0.25")


def test_every_case_is_published_on_both_targets():
    figures = docs.figures_by_benchmark(docs.stored())["dense_steps"]
    expected = itertools.product([benchmark.SERVER, benchmark.RAY], [case.label for case in benchmark.CASES])
    assert [(one.corner, one.case) for one in figures if one.what.startswith("ours vs.")] == list(expected)


@pytest.mark.slow
@pytest.mark.linux
def test_server_trains():
    assert list(benchmark.call_apart(benchmark.compare_on_server, CASE, ENGINE, ONCE, False)) == ["ours"]


@pytest.mark.long
@pytest.mark.frameworks
@pytest.mark.linux
def test_gloo_trains():
    pytest.importorskip("torch")
    if not is_confined():
        pytest.skip("run this under tests/only-loopback")
    assert "Gloo" in benchmark.call_apart(benchmark.compare_on_server, CASE, ENGINE, ONCE, True)


@pytest.mark.long
@pytest.mark.ray
@pytest.mark.usefixtures("ray_cluster")
def test_systems_on_ray_train():
    assert list(benchmark.compare_on_ray([CASE], ENGINE, ONCE)[CASE.label]) == ["ours", "one actor"]
