"""Totals on a cluster stay exact when a frame is cut, dropped or interrupted. No gradient has a sequence number."""

import itertools
import signal
import sys
import threading

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TIMEOUT, wait_until
from tests.targets.ray.direct.cluster import IDS, ONES, connect, counting, handles_of, num_held, run_round, step_until
from tests.targets.ray.direct.relay import SIDES, Pipe

pytestmark = pytest.mark.ray


def disturb_each(relay, methods, fault, step):
    for method, side in itertools.product(methods, SIDES):
        step_until(relay.halfway(method, side, fault), step)
        step()


@pytest.mark.parametrize("fault", [Pipe.cut, Pipe.mute])
def test_rounds_are_exact_whichever_frame_is_lost(relays, fault):
    def step():
        run_round(acc)
        steps.append(acc.global_step)

    steps = []
    with counting() as acc:
        between = relays(acc, is_impatient=fault is Pipe.mute)
        disturb_each(between.coordinator, ["offer", "take", "deliver", "control"], fault, step)
        disturb_each(between.shards[0], ["put", "merge", "record", "free"], fault, step)
        assert steps == list(range(1, len(steps) + 1))
        wait_until(lambda: not acc.num_accumulated() and num_held(acc) <= 2, "the freeing of all but the last round")


@pytest.mark.parametrize("fault", [Pipe.cut, Pipe.mute])
def test_updates_are_exact_whichever_frame_is_lost(relays, fault):
    def step():
        found = params.lookup({"emb": IDS})
        assert (found["emb"] == -found.step).all()
        group.apply({"emb": (IDS, ONES)}, local_step=found.step)
        assert params.update(1, timeout=TIMEOUT)[:2] == (found.step, 1)

    members = {"emb": gq.SparseSpec("float64", (None, 2), "SUM", keyed=True)}
    with gq.AccumulatorGroup(members, target="ray") as group:
        between = relays(group, is_impatient=fault is Pipe.mute)
        with gq.Parameters(group, gq.optim.SGD(1.0), max_norm=1e9) as params:
            disturb_each(between.coordinator, ["update"], fault, step)
            disturb_each(between.shards[0], ["lookup", "norm", "reserve", "update"], fault, step)


def test_pipeline_and_submit_take_are_exact_whichever_frame_is_cut(relays):
    def step():
        take = acc.submit_take(5)
        futures = [pipeline.submit_apply(IDS, ONES, local_step=None) for _ in range(5)]
        assert {future.result(TIMEOUT).status for future in futures} == {gq.ApplyStatus.ACCEPTED}
        assert take.result(TIMEOUT).values.tolist() == (5 * ONES).tolist()

    with counting() as acc, gq.ray.Pipeline(acc) as pipeline:
        between = relays(acc)
        disturb_each(between.coordinator, ["offer", "enqueue", "await_take"], Pipe.cut, step)
        disturb_each(between.shards[0], ["put"], Pipe.cut, step)
        assert acc.num_accumulated() == 0


def interrupt(acc, relay, method, side, error, call):
    """Run `call`, and raise `error` from a signal handler in the middle of a frame. Return that error.

    The rest of the frame comes when the call has ended, or after 0.2 s. So a call through Ray can overtake it.
    """
    ended, forwarded = threading.Event(), threading.Event()

    def on_alarm(*_):
        raise error

    def signal_and_pause(pipe):
        wait_until(lambda: is_waiting(threading.main_thread()))
        signal.pthread_kill(threading.main_thread().ident, signal.SIGALRM)
        ended.wait(0.2)
        forwarded.set()

    connect(acc)
    relay.halfway(method, side, signal_and_pause)
    before = signal.signal(signal.SIGALRM, on_alarm)
    try:
        with pytest.raises(error) as caught:
            call()
    finally:
        signal.signal(signal.SIGALRM, before)
        ended.set()
    assert forwarded.wait(TIMEOUT)
    return caught.value


def is_waiting(thread):
    return sys._current_frames()[thread.ident].f_code.co_name in ("poll", "get_objects", "wait")


@pytest.mark.parametrize("error", [KeyboardInterrupt, TimeoutError])
def test_signal_inside_a_frame_loses_no_gradient_and_no_round(relays, error):
    with counting() as acc:
        between = relays(acc)
        coordinator, shard = between.coordinator, between.shards[0]
        for (relay, method), side in itertools.product([(shard, "put"), (coordinator, "offer")], SIDES):
            raised = interrupt(acc, relay, method, side, error, lambda: acc.apply_grad(IDS, ONES, local_step=None))
            counts = getattr(raised, "__notes__", []) == ["the gradient was already processed: ACCEPTED"]
            assert counts or not hasattr(raised, "__notes__"), (method, side)
            assert acc.discard() == counts, (method, side)
            wait_until(lambda: acc.num_accumulated() == num_held(acc) == 0, f"no rows after {method}'s {side}")
        frames = [(coordinator, "take"), (shard, "merge"), (coordinator, "deliver")]
        for number, ((relay, method), side) in enumerate(itertools.product(frames, SIDES), 1):
            acc.apply_grad(IDS, number * ONES, local_step=None)
            interrupt(acc, relay, method, side, error, lambda: acc.take_grad(1, timeout=TIMEOUT))
            run_idle_calls(acc)
            assert acc.take_grad(1, timeout=10).values.tolist() == (number * ONES).tolist(), (method, side)
            assert (acc.global_step, acc.num_accumulated(), acc.num_undelivered) == (number, 0, 0), (method, side)


def run_idle_calls(acc):
    """Give a late request the time to arrive."""
    for _ in range(50):
        acc.num_accumulated()


@pytest.mark.parametrize("side", SIDES)
def test_offer_to_a_coordinator_that_restarts_is_lost_and_never_runs_again(ray_cluster, relays, side):
    def kill(pipe):
        pipe.mute()
        ray_cluster.kill(handles_of(acc)[0].actor, no_restart=False)

    with counting() as acc:
        between = relays(acc)
        run_round(acc)
        connect(acc)
        between.coordinator.halfway("offer", side, kill)
        with pytest.raises(gq.UnavailableError) as caught:
            acc.apply_grad(IDS, np.full((16, 2), 100.0), local_step=None)
        assert not caught.value.outcome_known
        assert (acc.num_accumulated(), acc.global_step) == (0, 1)
        run_round(acc)
