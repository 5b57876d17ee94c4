"""NaN and infinities, budgets (docs/guarantees.md, "Guards and budgets")."""

import numpy as np
import pytest

import gradquorum as gq
from gradquorum import ApplyStatus
from tests.support import (
    TIMEOUT,
    GatedMerges,
    accept,
    apply,
    failing_merges,
    num_blocked,
    only_local,
    round_of,
    unchanged,
    wait_until,
)

pytestmark = pytest.mark.arithmetic

BAD = [np.nan, np.inf, -np.inf]


@pytest.mark.parametrize("bad", BAD)
def test_nonfinite_kept_by_default(make, bad):
    acc = make.sparse("float32", (5, 1))
    accept(acc, [0], [bad])
    np.testing.assert_array_equal(acc.take_grad(1, timeout=0).values, [[bad]])


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32", "float64", "complex64"])
@pytest.mark.parametrize("bad", BAD)
def test_nonfinite_skipped_is_not_counted(make, bad, dtype):
    acc = make.sparse(dtype, (5, 1), on_nonfinite="skip")
    with unchanged(acc):
        receipt = apply(acc, [0, 1], [1.0, bad])
    assert receipt.status is ApplyStatus.SKIPPED
    assert not receipt
    assert receipt.num_accumulated == 0
    accept(acc, [0], [2.0])
    np.testing.assert_array_equal(acc.take_grad(1, timeout=0).values, [[2]])


@pytest.mark.parametrize("bad", BAD)
def test_nonfinite_raises_and_changes_nothing(make, bad):
    acc = make.sparse("float32", (5, 1), on_nonfinite="raise")
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=r"^grad: expected finite"):
        apply(acc, [0, 1], [1.0, bad], worker="w", sequence=0)
    accept(acc, [0], [1.0], worker="w", sequence=0)


@pytest.mark.parametrize("copy", [True, False])
def test_nonfinite_is_checked_in_borrowed_and_in_empty_gradients(make, copy):
    acc = make.sparse("float32", (5, 1), on_nonfinite="skip")
    assert apply(acc, [0, 1], [1.0, np.nan], copy=copy).status is ApplyStatus.SKIPPED
    assert apply(acc, [], np.zeros((0, 1), np.float32), copy=copy).status is ApplyStatus.ACCEPTED


def test_nonfinite_is_checked_after_repeats_are_merged_in_the_wide_type(make):
    half = make.sparse("float16", (5, 1), on_nonfinite="skip")
    accept(half, [0, 0], [60000, 60000])  # finite in float32
    single = make.sparse("float32", (5, 1), on_nonfinite="skip")
    assert apply(single, [0, 0], [3e38, 3e38]).status is ApplyStatus.SKIPPED
    accept(single, [0, 1], [3e38, 3e38])
    wide = make.sparse("float32", (5, 1), on_nonfinite="skip", accumulate_dtype="float64")
    accept(wide, [0, 0], [3e38, 3e38])


def test_nonfinite_of_a_stale_gradient_is_stale(make):
    acc = make.sparse("float32", (5, 1), on_nonfinite="skip")
    assert apply(acc, [0], [np.nan], local_step=-1).status is ApplyStatus.STALE


def test_nonfinite_of_integers_is_never(make):
    acc = make.sparse("int32", (5, 1), on_nonfinite="skip", reduction_type="SUM")
    accept(acc, [0], [2**31 - 1])


@pytest.mark.parametrize("bad", BAD)
def test_nonfinite_in_dense_gradients(make, bad):
    skip, refuse = (make.dense("float32", (2,), on_nonfinite=action) for action in ("skip", "raise"))
    with unchanged(skip):
        assert skip.apply_grad([1.0, bad]).status is ApplyStatus.SKIPPED
    with unchanged(refuse), pytest.raises(gq.InvalidArgumentError, match="finite"):
        refuse.apply_grad([1.0, bad])


def test_nonfinite_in_a_group_names_the_members_that_are(make):
    members = {"emb": gq.SparseSpec("float32"), "bias": gq.DenseSpec("float32"), "w": gq.DenseSpec("float32")}
    group = make.group(members, on_nonfinite="raise")
    with unchanged(group), pytest.raises(gq.InvalidArgumentError, match=r"^emb: bias: expected finite values"):
        group.apply({"emb": ([0], [[np.nan]]), "bias": np.inf, "w": 1.0})


KIB = 1024
ROWS = np.ones((10, 256), np.float32)
"""10 KiB."""


def _fill(acc):
    """Apply rows of ids of their own until there is no room; return how many gradients fitted."""
    for number in range(100):
        try:
            accept(acc, np.arange(10) + 10 * number, ROWS)
        except gq.ResourceExhaustedError:
            return number
    raise AssertionError("the budget was never exhausted")


def test_max_bytes_raises_and_changes_nothing(make):
    acc = make.sparse("float32", (10_000, 256), max_bytes=64 * KIB)
    number = _fill(acc)
    assert 4 <= number <= 6
    with unchanged(acc), pytest.raises(gq.ResourceExhaustedError) as caught:
        apply(acc, np.arange(10) + 5000, ROWS, worker="w", sequence=0)
    assert isinstance(caught.value, MemoryError)
    assert caught.value.max_bytes == 64 * KIB
    assert caught.value.needed_bytes + caught.value.held_bytes > 64 * KIB
    assert acc.last_sequence("w") == -1
    taken = acc.take_grad(number, timeout=0)
    assert taken.indices.shape == (10 * number,)
    accept(acc, np.arange(10) + 5000, ROWS, worker="w", sequence=0)


def test_max_bytes_when_a_gradient_is_rejected_has_room_for_a_smaller_one(make):
    acc = make.sparse("float16", max_bytes=5 * KIB)
    rows = np.ones((85, 8), np.float16)
    for first in (0, 60):  # their sums in float32 would take more than both of them
        accept(acc, np.arange(85) + first, rows)
    with unchanged(acc), pytest.raises(gq.ResourceExhaustedError) as caught:
        acc.apply_grad(np.arange(85), rows)
    assert caught.value.held_bytes <= 5 * KIB
    accept(acc, [0], rows[:1])


def test_max_bytes_is_the_most_that_may_be_held(make):
    with pytest.raises(gq.ResourceExhaustedError) as caught:
        accept(make.sparse("float32", max_bytes=1), np.arange(10), ROWS)
    need = caught.value.needed_bytes
    accept(make.sparse("float32", max_bytes=need), np.arange(10), ROWS)
    with pytest.raises(gq.ResourceExhaustedError, match="alone exceeds max_bytes"):
        accept(make.sparse("float32", max_bytes=need - 1), np.arange(10), ROWS)


def test_max_bytes_is_freed_by_discard(make):
    acc = make.sparse("float32", (10_000, 256), max_bytes=64 * KIB)
    number = _fill(acc)
    acc.discard()
    assert _fill(acc) == number


def test_max_bytes_holds_undelivered_rounds_too(make, engine):
    acc = make.sparse("float32", (10_000, 256), max_bytes=64 * KIB)
    _fill(acc)
    with failing_merges(engine), pytest.raises(MemoryError):
        acc.take_grad(1, timeout=0)
    assert acc.num_undelivered == 1
    with pytest.raises(gq.ResourceExhaustedError):
        apply(acc, np.arange(10), ROWS)


@pytest.fixture
def full(make):
    """A blocking accumulator with room for nothing more."""
    acc = make.sparse("float32", (10_000, 256), max_bytes=64 * KIB, on_full="block")
    for number in range(5):
        accept(acc, np.arange(10) + 10 * number, ROWS, timeout=0)
    return acc


def test_blocked_apply_waits_until_a_take_makes_room(full, run_thread):
    call = run_thread(apply, full, np.arange(20) + 100, ROWS.repeat(2, 0))
    wait_until(lambda: num_blocked(full) == 1, "a blocked apply")
    assert full.num_accumulated() == 5
    assert full.take_grad(5, timeout=0).num_gradients == 5
    receipt = call.result()
    assert receipt.status is ApplyStatus.ACCEPTED
    assert receipt.step == 1


def test_blocked_apply_is_checked_for_staleness_when_it_is_admitted(full, run_thread):
    full.set_global_step(4)
    call = run_thread(apply, full, np.arange(20) + 100, ROWS.repeat(2, 0), local_step=4)
    wait_until(lambda: num_blocked(full) == 1, "a blocked apply")
    full.take_grad(5, timeout=0)
    receipt = call.result()
    assert (receipt.status, receipt.step, receipt.lag) == (ApplyStatus.STALE, 5, 1)
    assert full.num_accumulated() == 0


def test_blocked_apply_that_a_new_step_makes_late_ends(full, run_thread):
    full.set_global_step(4)
    call = run_thread(apply, full, np.arange(20) + 100, ROWS.repeat(2, 0), local_step=4)
    wait_until(lambda: num_blocked(full) == 1, "a blocked apply")
    full.set_global_step(5)
    assert call.result().status is ApplyStatus.STALE
    assert full.num_accumulated() == 5


def test_blocked_apply_that_a_take_makes_late_ends_although_that_take_fails(full, run_thread, engine):
    full.set_global_step(4)
    call = run_thread(apply, full, np.arange(20) + 100, ROWS.repeat(2, 0), local_step=4)
    wait_until(lambda: num_blocked(full) == 1, "a blocked apply")
    with failing_merges(engine), pytest.raises(MemoryError):
        full.take_grad(5, timeout=0)
    assert call.result().status is ApplyStatus.STALE
    assert full.num_undelivered == 1


@pytest.mark.parametrize("timeout", [0, 0.01])
def test_blocked_apply_at_its_deadline_raises_and_changes_nothing(full, timeout):
    with unchanged(full), pytest.raises(gq.DeadlineExceededError):
        apply(full, np.arange(20) + 100, ROWS.repeat(2, 0), timeout=timeout, worker="w", sequence=0)
    assert full.last_sequence("w") == -1


def test_blocked_apply_that_no_take_could_help_raises_at_once(full):
    rows = ROWS.repeat(8, 0)
    with unchanged(full), pytest.raises(gq.ResourceExhaustedError):
        apply(full, np.arange(80) + 100, rows)
    full.take_grad(1, timeout=0)
    with pytest.raises(gq.ResourceExhaustedError):  # also with nothing else there
        apply(full, np.arange(80) + 100, rows)


def test_blocked_apply_that_the_waiting_take_needs_raises_at_once(full):
    future = full.submit_take(6)
    with pytest.raises(gq.ResourceExhaustedError):
        apply(full, np.arange(20) + 100, ROWS.repeat(2, 0))
    assert future.cancel()


@pytest.mark.no_ray
def test_blocked_apply_waits_for_the_room_of_a_round_that_is_being_merged(full, engine, run_thread):
    with GatedMerges(engine) as merges:
        merging = full.submit_take(5)
        assert merges.begun.wait(TIMEOUT)
        waiting = full.submit_take(1)  # which by itself would never make room
        call = run_thread(apply, full, np.arange(20) + 100, ROWS.repeat(2, 0))
        wait_until(lambda: num_blocked(full) == 1 or not call.running, "a blocked apply")
        merges.gate.set()
        assert merging.result(TIMEOUT).num_gradients == 5
        assert call.result()
        assert waiting.result(TIMEOUT).num_gradients == 1


def test_blocked_apply_ends_when_closed(full, run_thread):
    call = run_thread(apply, full, np.arange(20) + 100, ROWS.repeat(2, 0))
    wait_until(lambda: num_blocked(full) == 1, "a blocked apply")
    full.close()
    with pytest.raises((gq.CancelledError, gq.ClosedError)):
        call.result()


def test_blocked_apply_ends_with_its_handle_although_another_one_keeps_the_round_open(make, run_thread):
    options = {"max_bytes": 64 * KIB, "on_full": "block", "shared_name": make.shared_name()}
    closing, other = (make.sparse("float32", (10_000, 256), **options) for _ in range(2))
    accept(other, np.arange(40), ROWS.repeat(4, 0))
    call = run_thread(apply, closing, np.arange(40) + 100, ROWS.repeat(4, 0))
    wait_until(lambda: num_blocked(other) == 1, "a blocked apply")
    assert closing.close() == 0
    assert isinstance(call.error(), gq.CancelledError)
    assert other.num_accumulated() == 1


def test_blocked_stale_gradient_does_not_wait(full):
    full.set_global_step(4)
    assert apply(full, np.arange(20) + 100, ROWS.repeat(2, 0), local_step=3).status is ApplyStatus.STALE


def test_many_blocked_applies_are_all_let_in_in_the_end(full, run_thread):
    calls = [run_thread(apply, full, np.arange(10) + 10 * n, ROWS) for n in range(10, 22)]
    taken = 0
    while taken < 17:
        taken += full.take_grad(1, timeout=TIMEOUT).num_gradients
    assert all(call.result() for call in calls)


@only_local("only there a signal handler interrupts a compaction: a server runs them in threads of its own")
def test_apply_without_room_in_a_handler_that_interrupted_a_compaction_raises_at_once(full, run_thread):
    round_ = round_of(full)
    prefix = round_.begin_compaction(above_bytes=0)
    full.submit_take(6)  # so that nobody can free memory
    with pytest.raises(gq.ResourceExhaustedError):
        apply(full, np.arange(20) + 100, ROWS.repeat(2, 0))
    elsewhere = run_thread(apply, full, np.arange(20) + 100, ROWS.repeat(2, 0))
    wait_until(lambda: num_blocked(full) == 1, "an apply that waits for the end of the compaction")
    round_.end_compaction(prefix, None, 0)
    assert isinstance(elsewhere.error(), gq.ResourceExhaustedError)


@only_local("only there a test can hold up a compaction")
def test_apply_whose_time_is_over_does_not_wait_for_a_compaction(full, run_thread):
    prefix = run_thread(round_of(full).begin_compaction, above_bytes=0).result()
    with pytest.raises(gq.DeadlineExceededError):
        apply(full, np.arange(20) + 100, ROWS.repeat(2, 0), timeout=0)
    assert prefix


@only_local("only there a test can hold up a compaction")
def test_blocked_applies_continue_when_a_compaction_was_given_up(make, run_thread):
    acc = make.sparse("float32", (10_000, 256), max_bytes=40 * KIB, on_full="block")
    for _ in range(3):
        accept(acc, np.arange(10), ROWS, timeout=0)  # all of the same ids: a compaction makes room
    compactions, calls = [], []
    run_thread(lambda: compactions.append(round_of(acc).begin_compaction(above_bytes=0))).join()
    for number in (1, 2):
        calls.append(run_thread(apply, acc, np.arange(10), ROWS, timeout=TIMEOUT))
        wait_until(lambda number=number: num_blocked(acc) == number, "blocked applies")
    compactions.clear()  # as when Ctrl-C cuts off their thread
    assert all(call.result() for call in calls)


@pytest.mark.parametrize("dense", [True, False])
def test_nonfinite_that_raises_does_not_where_the_gradient_is_dropped_anyway(make, dense):
    kind = make.dense if dense else make.sparse
    acc = kind("float32", None, on_nonfinite="raise")
    acc.set_global_step(1)

    def offer(value, **terms):
        gradient = [value] if dense else ([0], [[value]])
        apply_one = acc.apply_grad if dense else acc.apply_indexed_slices_grad
        return apply_one(gradient, **terms).status

    assert offer(1.0, local_step=1, worker="w", sequence=0) is ApplyStatus.ACCEPTED
    assert offer(np.nan, local_step=1, worker="w", sequence=0) is ApplyStatus.DUPLICATE
    assert offer(np.nan, local_step=-1, worker="w", sequence=1) is ApplyStatus.STALE
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="finite"):
        offer(np.nan, local_step=1, worker="w", sequence=2)
