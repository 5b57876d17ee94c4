"""The cost of a round is linear in the number of workers. The tests count executed Python lines instead of time."""

import collections
import gc
import random
import sys
import tracemalloc

import pytest

import gradquorum as gq
from gradquorum.core.rounds.state import AccumulatorState
from tests.support import round_of


def lines_run(call):
    count = 0

    def trace(frame, event, argument):
        nonlocal count
        count += 1
        return trace

    gc.collect()  # The finalizers of earlier garbage would count too.
    before = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(before)
    return count


def assert_linear(prepare):
    few, many = (lines_run(prepare(number)) for number in (40, 160))
    assert many < 4.4 * few


def bounded(number, most=1, **options):
    return gq.SparseConditionalAccumulator("float32", (4, 1), expected_workers=number, max_per_worker=most, **options)


@pytest.mark.parametrize("staleness", [{}, {"staleness": gq.Defer()}], ids=["strict", "defer"])
@pytest.mark.parametrize("order", ["stay", "leave after applying", "half leave first", "leave and come back"])
def test_joining_applying_and_leaving_while_a_take_waits_is_linear(order, staleness):
    def prepare(number):
        acc = bounded(number, **staleness)
        idle = number // 2 if order == "half leave first" else 0
        future = acc.submit_take(number - idle)

        def work():
            workers = [acc.worker(name) for name in range(number)]
            for worker in workers[:idle]:
                worker.leave()
            for worker in workers[idle:]:
                worker.apply_grad([0], [[1.0]])
                if order != "stay":
                    worker.leave()
                if order == "leave and come back":
                    acc.worker(worker.name)
            assert future.result(10).num_gradients == number - idle

        return work

    assert_linear(prepare)


@pytest.mark.parametrize("history", ["live", "left", "contributed"])
def test_timeout_costs_the_same_however_many_names_were_seen(history):
    def cost(number):
        acc = gq.SparseConditionalAccumulator("float32", (4, 1))
        for name in range(number):
            worker = acc.worker(name)
            if history == "left":
                worker.leave()
            elif history == "contributed":
                worker.apply_grad([0], [[1.0]])

        def time_out():
            with pytest.raises(gq.DeadlineExceededError):
                acc.take_grad(number + 1, timeout=0)

        time_out()
        lines = lines_run(time_out)
        tracemalloc.start()  # A copy of the names runs no Python lines.
        try:
            time_out()
            return lines, tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    (few_lines, few_bytes), (many_lines, many_bytes) = cost(100), cost(2000)
    assert many_lines == few_lines
    assert many_bytes < 2 * few_bytes


def test_run_for_all_workers_after_half_have_left_is_linear():
    def prepare(number):
        sync = gq.SyncReplicas(bounded(number), "all", num_workers=number, update=lambda gradient, step: None)
        for name in range(number):
            worker = sync.worker(name)
            worker.apply(([0], [[1.0]])) if name % 2 else worker.leave()
        return lambda: sync.run(1, timeout=10)

    assert_linear(prepare)


@pytest.mark.parametrize("how", ["one by one", "all others"])
def test_closing_all_handles_of_an_accumulator_is_linear(how):
    def prepare(number):
        round_ = AccumulatorState(1)
        handles = sorted((round_.open() for _ in range(number)), key=list_position(round_))
        if how == "all others":
            return lambda: round_.close_others(handles[-1])
        return lambda: [round_.close(handle) for handle in handles]

    assert_linear(prepare)


def list_position(round_):
    """Return a sort key that gives the worst-case order for a search for an open handle."""
    return lambda handle: list(round_._handles).index(handle)


@pytest.mark.linux
def test_releasing_a_handle_for_each_worker_of_a_session_is_linear():
    from gradquorum.targets.server.service.sessions import Session

    def prepare(number):
        rounds, name = server._service.registry, str(number)
        kept.append(server.accumulator("float32", (4, 1), name))
        session = Session(rounds, b"token", None)
        numbers = [session.add(*rounds.open(name, None)) for _ in range(number)]
        for worker in range(number):
            session.join(rounds._accumulators[name], worker)
        return lambda: [session.release(handle) for handle in numbers]

    kept = []
    with gq.Server() as server:
        assert_linear(prepare)


@pytest.mark.parametrize("seed", range(5))
def test_largest_possible_quorum_is_correct_after_random_operations(seed):
    acc, draw = bounded(4, 2), random.Random(seed)
    workers = {name: acc.worker(name) for name in range(4)}
    accepted = collections.Counter()
    for _ in range(200):
        name, what = draw.randrange(4), draw.choice(["apply"] * 3 + ["leave", "leave", "join", "take", "reload"])
        if what == "leave" and name in workers:
            workers.pop(name).leave()
        elif what in ("apply", "join"):
            workers[name] = acc.worker(name)
            if what == "apply":
                accepted[name] += bool(workers[name].apply_grad([0], [[1.0]]))
        elif what == "take" and accepted.total():
            assert acc.take_grad(1, timeout=0).num_gradients == accepted.total()
            acc.publish()
            accepted.clear()
        elif what == "reload":
            state = acc.state_dict()
            acc.discard()
            acc.load_state_dict(state)
        assert acc.num_workers == len(workers)
        state = round_of(acc)
        assert state._membership.max_gradients(state._open) == sum(2 if w in workers else accepted[w] for w in range(4))
