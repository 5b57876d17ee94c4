"""Non-finite values and memory budgets (docs/guarantees.md, "Guards and budgets")."""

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
def test_nonfinite_values_are_kept_by_default(acc, bad):
    accept(acc, [0], [bad])
    np.testing.assert_array_equal(acc.take_grad(1, timeout=0).values, [[bad]])


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32", "float64", "complex64"])
@pytest.mark.parametrize("bad", BAD)
def test_skipped_nonfinite_gradient_is_not_counted(make, bad, dtype):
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


def test_nonfinite_is_checked_after_summing_duplicates_in_the_accumulate_dtype(make):
    half = make.sparse("float16", (5, 1), on_nonfinite="skip")
    accept(half, [0, 0], [60000, 60000])  # finite in float32
    single = make.sparse("float32", (5, 1), on_nonfinite="skip")
    assert apply(single, [0, 0], [3e38, 3e38]).status is ApplyStatus.SKIPPED
    accept(single, [0, 1], [3e38, 3e38])
    wide = make.sparse("float32", (5, 1), on_nonfinite="skip", accumulate_dtype="float64")
    accept(wide, [0, 0], [3e38, 3e38])


def test_stale_nonfinite_gradient_is_reported_as_stale(make):
    acc = make.sparse("float32", (5, 1), on_nonfinite="skip")
    assert apply(acc, [0], [np.nan], local_step=-1).status is ApplyStatus.STALE


def test_integer_gradients_are_never_nonfinite(make):
    acc = make.sparse("int32", (5, 1), on_nonfinite="skip", reduction_type="SUM")
    accept(acc, [0], [2**31 - 1])


@pytest.mark.parametrize("bad", BAD)
def test_nonfinite_dense_gradient_is_skipped_or_raises(make, bad):
    skip, refuse = (make.dense("float32", (2,), on_nonfinite=action) for action in ("skip", "raise"))
    with unchanged(skip):
        assert skip.apply_grad([1.0, bad]).status is ApplyStatus.SKIPPED
    with unchanged(refuse), pytest.raises(gq.InvalidArgumentError, match="finite"):
        refuse.apply_grad([1.0, bad])


def test_nonfinite_error_names_the_affected_group_members(make):
    members = {"emb": gq.SparseSpec("float32"), "bias": gq.DenseSpec("float32"), "w": gq.DenseSpec("float32")}
    group = make.group(members, on_nonfinite="raise")
    with unchanged(group), pytest.raises(gq.InvalidArgumentError, match=r"^emb: bias: expected finite values"):
        group.apply({"emb": ([0], [[np.nan]]), "bias": np.inf, "w": 1.0})


KIB = 1024
ROWS = np.ones((10, 256), np.float32)
"""10 KiB."""


def _fill(acc):
    """Apply gradients with distinct ids until the budget is exhausted, and return how many were accepted."""
    for number in range(100):
        try:
            accept(acc, np.arange(10) + 10 * number, ROWS)
        except gq.ResourceExhaustedError:
            return number
    raise AssertionError("the budget was never exhausted")


def test_exceeding_max_bytes_raises_and_changes_nothing(make):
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


def test_smaller_gradient_fits_after_one_exceeds_max_bytes(make):
    acc = make.sparse("float16", max_bytes=5 * KIB)
    rows = np.ones((85, 8), np.float16)
    for first in (0, 60):  # Their float32 sum would need more memory than both gradients.
        accept(acc, np.arange(85) + first, rows)
    with unchanged(acc), pytest.raises(gq.ResourceExhaustedError) as caught:
        acc.apply_grad(np.arange(85), rows)
    assert caught.value.held_bytes <= 5 * KIB
    accept(acc, [0], rows[:1])


def test_max_bytes_is_an_inclusive_limit(make):
    with pytest.raises(gq.ResourceExhaustedError) as caught:
        accept(make.sparse("float32", max_bytes=1), np.arange(10), ROWS)
    need = caught.value.needed_bytes
    accept(make.sparse("float32", max_bytes=need), np.arange(10), ROWS)
    with pytest.raises(gq.ResourceExhaustedError, match="alone exceeds max_bytes"):
        accept(make.sparse("float32", max_bytes=need - 1), np.arange(10), ROWS)


def test_discard_frees_the_budget(make):
    acc = make.sparse("float32", (10_000, 256), max_bytes=64 * KIB)
    number = _fill(acc)
    acc.discard()
    assert _fill(acc) == number


def test_undelivered_rounds_count_toward_max_bytes(make, engine):
    acc = make.sparse("float32", (10_000, 256), max_bytes=64 * KIB)
    _fill(acc)
    with failing_merges(engine), pytest.raises(MemoryError):
        acc.take_grad(1, timeout=0)
    assert acc.num_undelivered == 1
    with pytest.raises(gq.ResourceExhaustedError):
        apply(acc, np.arange(10), ROWS)


@pytest.fixture
def full(make):
    """An accumulator with `on_full="block"` whose budget is nearly exhausted."""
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


def test_blocked_apply_returns_stale_after_set_global_step(full, run_thread):
    full.set_global_step(4)
    call = run_thread(apply, full, np.arange(20) + 100, ROWS.repeat(2, 0), local_step=4)
    wait_until(lambda: num_blocked(full) == 1, "a blocked apply")
    full.set_global_step(5)
    assert call.result().status is ApplyStatus.STALE
    assert full.num_accumulated() == 5


def test_blocked_apply_returns_stale_after_a_failed_take(full, run_thread, engine):
    full.set_global_step(4)
    call = run_thread(apply, full, np.arange(20) + 100, ROWS.repeat(2, 0), local_step=4)
    wait_until(lambda: num_blocked(full) == 1, "a blocked apply")
    with failing_merges(engine), pytest.raises(MemoryError):
        full.take_grad(5, timeout=0)
    assert call.result().status is ApplyStatus.STALE
    assert full.num_undelivered == 1


@pytest.mark.parametrize("timeout", [0, 0.01])
def test_blocked_apply_times_out_and_changes_nothing(full, timeout):
    with unchanged(full), pytest.raises(gq.DeadlineExceededError):
        apply(full, np.arange(20) + 100, ROWS.repeat(2, 0), timeout=timeout, worker="w", sequence=0)
    assert full.last_sequence("w") == -1


def test_apply_larger_than_max_bytes_raises_instead_of_blocking(full):
    rows = ROWS.repeat(8, 0)
    with unchanged(full), pytest.raises(gq.ResourceExhaustedError):
        apply(full, np.arange(80) + 100, rows)
    full.take_grad(1, timeout=0)
    with pytest.raises(gq.ResourceExhaustedError):  # The gradient does not fit in an empty accumulator either.
        apply(full, np.arange(80) + 100, rows)


def test_apply_needed_by_the_waiting_take_raises_instead_of_blocking(full):
    future = full.submit_take(6)
    with pytest.raises(gq.ResourceExhaustedError):
        apply(full, np.arange(20) + 100, ROWS.repeat(2, 0))
    assert future.cancel()


@pytest.mark.no_ray
def test_blocked_apply_waits_for_a_running_merge_to_free_memory(full, engine, run_thread):
    with GatedMerges(engine) as merges:
        merging = full.submit_take(5)
        assert merges.begun.wait(TIMEOUT)
        waiting = full.submit_take(1)  # This take alone would never free memory.
        call = run_thread(apply, full, np.arange(20) + 100, ROWS.repeat(2, 0))
        wait_until(lambda: num_blocked(full) == 1 or not call.running, "a blocked apply")
        merges.gate.set()
        assert merging.result(TIMEOUT).num_gradients == 5
        assert call.result()
        assert waiting.result(TIMEOUT).num_gradients == 1


def test_blocked_apply_raises_on_close(full, run_thread):
    call = run_thread(apply, full, np.arange(20) + 100, ROWS.repeat(2, 0))
    wait_until(lambda: num_blocked(full) == 1, "a blocked apply")
    full.close()
    with pytest.raises((gq.CancelledError, gq.ClosedError)):
        call.result()


def test_blocked_apply_is_cancelled_when_only_its_own_handle_closes(make, run_thread):
    options = {"max_bytes": 64 * KIB, "on_full": "block", "shared_name": make.shared_name()}
    closing, other = (make.sparse("float32", (10_000, 256), **options) for _ in range(2))
    accept(other, np.arange(40), ROWS.repeat(4, 0))
    call = run_thread(apply, closing, np.arange(40) + 100, ROWS.repeat(4, 0))
    wait_until(lambda: num_blocked(other) == 1, "a blocked apply")
    assert closing.close() == 0
    assert isinstance(call.error(), gq.CancelledError)
    assert other.num_accumulated() == 1


def test_stale_gradient_does_not_block_when_full(full):
    full.set_global_step(4)
    assert apply(full, np.arange(20) + 100, ROWS.repeat(2, 0), local_step=3).status is ApplyStatus.STALE


def test_all_blocked_applies_are_eventually_accepted(full, run_thread):
    calls = [run_thread(apply, full, np.arange(10) + 10 * n, ROWS) for n in range(10, 22)]
    taken = 0
    while taken < 17:
        taken += full.take_grad(1, timeout=TIMEOUT).num_gradients
    assert all(call.result() for call in calls)


@only_local("only there a signal handler interrupts a compaction: a server runs them in threads of its own")
def test_apply_does_not_block_on_a_compaction_interrupted_in_its_own_thread(full, run_thread):
    round_ = round_of(full)
    prefix = round_.begin_compaction(above_bytes=0)
    full.submit_take(6)  # While this take waits, no call can free memory.
    with pytest.raises(gq.ResourceExhaustedError):
        apply(full, np.arange(20) + 100, ROWS.repeat(2, 0))
    elsewhere = run_thread(apply, full, np.arange(20) + 100, ROWS.repeat(2, 0))
    wait_until(lambda: num_blocked(full) == 1, "an apply that waits for the end of the compaction")
    round_.end_compaction(prefix, None, 0)
    assert isinstance(elsewhere.error(), gq.ResourceExhaustedError)


@only_local("only there a test can hold up a compaction")
def test_apply_with_timeout_zero_does_not_wait_for_a_compaction(full, run_thread):
    prefix = run_thread(round_of(full).begin_compaction, above_bytes=0).result()
    with pytest.raises(gq.DeadlineExceededError):
        apply(full, np.arange(20) + 100, ROWS.repeat(2, 0), timeout=0)
    assert prefix


@only_local("only there a test can hold up a compaction")
def test_blocked_applies_continue_after_an_abandoned_compaction(make, run_thread):
    acc = make.sparse("float32", (10_000, 256), max_bytes=40 * KIB, on_full="block")
    for _ in range(3):
        accept(acc, np.arange(10), ROWS, timeout=0)  # The ids repeat, so a compaction frees memory.
    compactions, calls = [], []
    run_thread(lambda: compactions.append(round_of(acc).begin_compaction(above_bytes=0))).join()
    for number in (1, 2):
        calls.append(run_thread(apply, acc, np.arange(10), ROWS, timeout=TIMEOUT))
        wait_until(lambda number=number: num_blocked(acc) == number, "blocked applies")
    compactions.clear()  # This simulates Ctrl-C in the compacting thread.
    assert all(call.result() for call in calls)


@pytest.mark.parametrize("dense", [True, False])
def test_nonfinite_stale_or_duplicate_gradient_does_not_raise(make, dense):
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
