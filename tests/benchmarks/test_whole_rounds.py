"""The benchmark of whole rounds compares equal work, shows losses, and leaves no workers behind."""

import contextlib
import itertools
import threading
import time

import pytest

from benchmarks.accumulator.whole_rounds import benchmark, sums, timing
from benchmarks.accumulator.whole_rounds.sums import numpy_sum
from benchmarks.harness.network import is_confined
from benchmarks.harness.ray_actors import COORDINATOR, SHARD
from benchmarks.pages import readme
from gradquorum.core.engine import available_engines

CASE, ONCE, ENGINE = benchmark.case_of(2, 16, 4), timing.Turns(1, 0.0), available_engines()[0]


def repeat(result):
    while True:
        yield result


def test_system_that_loses_a_value_is_rejected():
    ids, values = numpy_sum(CASE.gradients())
    timing.alternate({"right": repeat((ids, values))}, CASE, ONCE)
    values[-1, -1] = 0
    with pytest.raises(AssertionError):
        timing.alternate({"wrong": repeat((ids, values))}, CASE, ONCE)


@pytest.mark.frameworks
@pytest.mark.parametrize(("package", "sum_of"), sums.SUMS.items(), ids=list(sums.SUMS))
def test_each_sum_of_the_rivals_is_right(package, sum_of):
    pytest.importorskip(package)
    timing.alternate({package: repeat(sum_of(CASE.gradients()))}, CASE, ONCE)


def test_rivals_get_the_fastest_installed_sum(monkeypatch):
    now = [0.0]

    def taking(seconds):
        return lambda gradients: now.append(now.pop() + seconds)

    candidates = {"numpy": taking(3), "pytest": taking(2), "not_installed": taking(1)}
    monkeypatch.setattr(sums, "SUMS", candidates)
    assert sums.fastest([CASE], lambda: now[0]) == {CASE.name: candidates["pytest"]}


def test_slower_rounds_are_a_loss_in_the_overview():
    times = {"Ray": {CASE.name: {"ours": [4.0, 8.0, 40.0], "one actor": [1.0, 4.0, 4.0]}}}
    figures = list(benchmark.round_figures(times))
    assert figures[-1].cell() == "0.250 (0.175-0.375)"
    assert readme.overview({"whole_rounds": figures}).splitlines()[2].startswith("| lose ")


def test_limit_is_the_rate_that_fills_one_core(monkeypatch):
    @contextlib.contextmanager
    def host(case, engine):
        yield repeat(numpy_sum(case.gradients())), itertools.count(0, 0.001).__next__  # A round takes a millisecond.

    monkeypatch.setattr(benchmark, "NUMS_BUSY", (2, 8))
    monkeypatch.setattr(benchmark, "NUM_WAITING", 2)
    figures = benchmark.cost_figures({"a server": benchmark.measure_costs(host, ENGINE, ONCE)})
    assert [figure.median for figure in figures if figure.corner == benchmark.SATURATION] == [2000, 8000]


def test_waiting_load_excludes_the_idle_level(monkeypatch):
    monkeypatch.setattr(timing, "_load", lambda *_: shares.pop(0))
    shares = [0.25, 0.75]
    assert timing.waiting_load(repeat(None), ONCE, time.process_time) == 0.5


def test_threads_and_queues_give_the_sum_and_stop():
    before = set(threading.enumerate())
    assert list(benchmark.compare_threads(CASE, ENGINE, ONCE)) == ["ours", "queues"]
    assert [thread for thread in set(threading.enumerate()) - before if "gradquorum" not in thread.name] == []


@pytest.mark.slow
@pytest.mark.linux
def test_server_and_pipes_give_the_sum():
    assert list(benchmark.call_tuned(benchmark.compare_processes, CASE, ENGINE, ONCE, False)) == ["ours", "pipes"]


@pytest.mark.long
@pytest.mark.frameworks
@pytest.mark.linux
def test_gloo_gives_the_sum():
    pytest.importorskip("torch")
    if not is_confined():
        pytest.skip("run this under tests/only-loopback")
    assert "Gloo" in benchmark.call_tuned(benchmark.compare_processes, CASE, ENGINE, ONCE, True)


@pytest.mark.long
@pytest.mark.ray
@pytest.mark.usefixtures("ray_cluster")
def test_systems_on_ray_give_the_sum_and_each_actor_has_a_clock():
    from benchmarks.accumulator.whole_rounds import on_ray

    crowded = benchmark.case_of(5, 16, 4)  # Its workers share the two processes.
    with on_ray.workers(2) as start:
        assert list(benchmark.compare_on_ray(CASE, ENGINE, ONCE, start)) == ["ours", "one actor"]
        for role in COORDINATOR, SHARD:
            with benchmark.on_actor(crowded, ENGINE, role, start) as (rounds, clock):
                assert timing.alternate({"ours": rounds}, crowded, ONCE, clock)["ours"][0] > 0
