"""Arrival times: recording them, the wait for each quorum size, and the suggested quorum."""

from fractions import Fraction

import numpy as np
import pytest

import gradquorum as gq
from gradquorum import Defer, Weighted, Window
from gradquorum.core.rounds import arrivals
from gradquorum.core.rounds.arrivals import MOST_ARRIVALS, arrival_report
from tests.support import accept, accept_many, apply


@pytest.fixture
def clock(monkeypatch):
    """A monotonic clock that advances only when a test sets `now`."""

    class Clock:
        now = 100.0

    made = Clock()
    monkeypatch.setattr(arrivals, "monotonic", lambda: made.now)
    return made


def at(acc, clock, now, value=1.0, **options):
    clock.now = now
    return apply(acc, [0], [value], **options)


def test_arrivals_are_not_recorded_by_default(make):
    acc = make.sparse()
    accept(acc, [0], [1.0])
    acc.take_grad(1)
    assert acc.arrivals() == (0, ())
    with pytest.raises(gq.InvalidArgumentError, match="call observe_arrivals"):
        acc.suggest_num_required()


@pytest.mark.no_ray
def test_arrival_times_are_measured_from_the_previous_take(make, clock):
    acc = make.sparse()
    acc.observe_arrivals()
    at(acc, clock, 101.0)
    at(acc, clock, 103.0)
    clock.now = 104.0
    acc.take_grad(2)
    at(acc, clock, 106.0)
    at(acc, clock, 110.0)
    acc.take_grad(2)
    first, second = acc.arrivals().quorums
    assert (first.num_required, first.num_rounds, first.mean_wait, first.longest_wait) == (1, 2, 1.5, 2.0)
    assert (second.num_required, second.mean_wait, second.longest_wait) == (2, 4.5, 6.0)
    assert (first.mean_late, second.mean_late) == (1.0, 0.0)


def waits(acc):
    """Return the mean wait for each quorum."""
    return [figures.mean_wait for figures in acc.arrivals().quorums]


@pytest.mark.no_ray
def test_stale_gradient_is_recorded_in_the_round_it_was_computed_for(make, clock):
    acc = make.sparse()
    acc.set_global_step(5)
    acc.observe_arrivals()
    at(acc, clock, 101.0, local_step=5)
    acc.take_grad(1)
    at(acc, clock, 109.0, local_step=5)  # too late
    assert waits(acc) == [1.0, 9.0]


@pytest.mark.no_ray
@pytest.mark.parametrize("staleness", [Window(1), Weighted("inverse")], ids=repr)
def test_accepted_late_gradient_is_recorded_in_the_round_it_joins(make, clock, staleness):
    acc = make.sparse(staleness=staleness)
    acc.observe_arrivals()
    at(acc, clock, 101.0, local_step=0)
    acc.take_grad(1)
    at(acc, clock, 104.0, local_step=0)  # This late gradient arrives 3 s into the round.
    at(acc, clock, 106.0, local_step=1)
    acc.take_grad(2)
    assert waits(acc) == [2.0, 5.0]
    assert [figures.num_rounds for figures in acc.arrivals().quorums] == [2, 1]


@pytest.mark.no_ray
def test_deferred_gradient_is_recorded_at_the_start_of_its_round(make, clock):
    acc = make.sparse(staleness=Defer())
    acc.set_global_step(5)
    acc.observe_arrivals()
    at(acc, clock, 101.0, local_step=4)  # deferred
    at(acc, clock, 102.0, local_step=5)
    acc.take_grad(1)
    at(acc, clock, 106.0, local_step=6)
    acc.take_grad(2)
    assert waits(acc) == [1.0, 4.0]  # The first gradients took 2 s and 0 s, and the second took 4 s.


@pytest.mark.no_ray
def test_gradient_left_by_an_exact_take_is_recorded_at_the_start_of_its_round(make, clock):
    acc = make.sparse(compact=False)
    acc.observe_arrivals()
    at(acc, clock, 102.0)
    at(acc, clock, 106.0)
    acc.take_grad(1, exact=True)
    acc.take_grad(1)
    assert waits(acc) == [1.0, 6.0]


@pytest.mark.no_ray
def test_open_round_is_not_reported_before_it_is_taken(make, clock):
    acc = make.sparse()
    acc.observe_arrivals()
    at(acc, clock, 101.0)
    assert acc.arrivals().num_rounds == 0
    acc.take_grad(1)
    assert acc.arrivals().num_rounds == 1


@pytest.mark.no_ray
def test_duplicate_rejected_and_skipped_gradients_are_not_recorded(make, clock):
    acc = make.sparse(max_per_worker=1, on_nonfinite="skip")
    acc.observe_arrivals()
    at(acc, clock, 101.0, worker="a", sequence=0)
    at(acc, clock, 102.0, worker="a", sequence=0)  # duplicate
    at(acc, clock, 103.0, worker="a")  # over max_per_worker
    at(acc, clock, 104.0, float("nan"), worker="b")  # skipped
    acc.take_grad(1)
    assert len(acc.arrivals().quorums) == 1


@pytest.mark.no_ray
def test_recording_begins_with_the_next_round_if_the_open_one_is_not_empty(make, clock):
    acc = make.sparse()
    at(acc, clock, 101.0)
    acc.observe_arrivals()
    at(acc, clock, 102.0)
    acc.take_grad(2)
    assert acc.arrivals().num_rounds == 0
    at(acc, clock, 103.0)
    acc.take_grad(1)
    assert acc.arrivals().num_rounds == 1


@pytest.mark.no_ray
def test_only_the_last_rounds_are_kept(make, clock):
    acc = make.sparse()
    acc.observe_arrivals(3)
    for i in range(10):
        at(acc, clock, clock.now + i)
        acc.take_grad(1)
    report = acc.arrivals()
    assert (report.num_rounds, report.quorums[0].mean_wait, report.quorums[0].longest_wait) == (3, 8.0, 9.0)


def test_recorded_arrivals_per_round_are_bounded(make):
    acc = make.sparse()
    acc.observe_arrivals()
    accept_many(acc, MOST_ARRIVALS + 5, [0], [1.0])
    acc.take_grad(1)
    assert len(acc.arrivals().quorums) == MOST_ARRIVALS


@pytest.mark.no_ray
def test_recording_can_be_stopped_and_restarted(make, clock):
    acc = make.sparse()
    for num_rounds in (256, None, 256):
        acc.observe_arrivals(num_rounds)
        at(acc, clock, clock.now + 1)
        acc.take_grad(1)
        assert acc.arrivals().num_rounds == (0 if num_rounds is None else 1)


@pytest.mark.no_ray
def test_set_global_step_restarts_the_recording_of_an_empty_round(make, clock):
    acc = make.sparse()
    acc.observe_arrivals()
    clock.now = 150.0
    acc.set_global_step(7)
    at(acc, clock, 151.0, local_step=7)
    acc.take_grad(1)
    assert waits(acc) == [1.0]


@pytest.mark.no_ray
def test_discarded_gradients_are_not_recorded(make, clock):
    acc = make.sparse()
    acc.observe_arrivals()
    at(acc, clock, 150.0)
    acc.discard()
    at(acc, clock, 151.0)
    acc.take_grad(1)
    assert waits(acc) == [1.0]


@pytest.mark.no_ray
@pytest.mark.parametrize("change", ["load_state_dict", "set_global_step"])
def test_non_empty_round_is_not_recorded_after_a_load_or_a_step_change(make, clock, change):
    acc = make.sparse()
    acc.observe_arrivals()
    if change == "load_state_dict":
        other = make.sparse()
        accept(other, [0], [1.0])
        acc.load_state_dict(other.state_dict())
    else:
        at(acc, clock, 101.0)
        acc.set_global_step(7)
    at(acc, clock, 105.0, local_step=None)
    acc.take_grad(2)
    assert acc.arrivals().num_rounds == 0
    at(acc, clock, 107.0, local_step=None)
    acc.take_grad(1)
    assert waits(acc) == [2.0]


@pytest.mark.parametrize("num_rounds", [0, -1, 1.5, "many", True], ids=repr)
def test_bad_number_of_rounds_is_rejected(make, num_rounds):
    with pytest.raises(gq.InvalidArgumentError, match="num_rounds"):
        make.sparse().observe_arrivals(num_rounds)


@pytest.mark.no_ray
def test_group_suggests_num_required(make, clock):
    group = make.group({"a": gq.SparseSpec("float32"), "b": gq.DenseSpec("float32")})
    group.observe_arrivals()
    for now in (101.0, 101.5, 190.0):
        clock.now = now
        group.apply({"b": [1.0]})
    group.take(3)
    assert group.suggest_num_required() == 2  # 1/1, 2/1.5 and 3/90 gradients per second


@pytest.mark.parametrize(
    ("times", "gain", "expected"),
    [
        ([[1.0, 1.1, 1.2, 9.0]], 1.0, 3),  # With one straggler, a backup worker helps.
        ([[1.0, 1.0, 1.0, 1.0]], 1.0, 4),  # If no worker is slow, wait for all.
        ([[1.0, 2.0, 3.0, 4.0]], 1.0, 4),  # A tie goes to the larger quorum.
        ([[1.0, 2.0, 3.0, 4.0]], 0.5, 1),  # The same times, if only the error of the mean matters.
        ([[1.0, 1.1], [1.0, 1.1], [1.0, 1.1, 1.1]], 1.0, 2),  # Only a third of the rounds had three gradients.
        ([[1.0, 1.1], [1.0, 1.1, 1.1]], 1.0, 3),
    ],
)
def test_suggestion_maximizes_progress_per_second(times, gain, expected):
    assert arrival_report(times).suggest_num_required(gain=gain) == expected


def test_suggestion_is_the_argmax_of_the_documented_formula():
    times = [[0.5, 0.9, 1.0, 2.0, 8.0], [0.4, 0.8, 1.4, 1.5, 2.5], [0.1, 0.2, 0.3, 4.0, 4.1]]
    for gain in (0.3, 0.7, 1.0):
        by_hand = {n: n**gain / (sum(one[n - 1] for one in times) / 3) for n in range(1, 6)}
        assert arrival_report(times).suggest_num_required(gain=gain) == max(by_hand, key=by_hand.get)


@pytest.mark.parametrize("gain", [np.float32(0.5), Fraction(1, 2), 0.5], ids=repr)
def test_gain_accepts_any_real_number_type(gain):
    report = arrival_report([[1.0, 1.1, 9.0]])
    assert report.suggest_num_required(gain=gain) == 2


@pytest.mark.parametrize("gain", [0, -1, 1.1, "1", None, True], ids=repr)
def test_bad_gain_is_rejected(gain):
    with pytest.raises(gq.InvalidArgumentError, match="gain"):
        arrival_report([[1.0]]).suggest_num_required(gain=gain)


def test_report_prints_as_a_table():
    lines = str(arrival_report([[1.0, 2.0]])).splitlines()
    assert lines[0] == "1 rounds"
    assert len(lines) == 4
