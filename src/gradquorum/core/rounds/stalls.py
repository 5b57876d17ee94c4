"""The explanation of a stalled round, which a take's timeout and the log of a long wait share.

It is worded outside the state lock, from a `Stall`. Each cause gets one line with its cure, and only if it applies.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence

from gradquorum.core.errors import DeadlineExceededError
from gradquorum.core.rounds.membership import NUM_NAMED, Sample, Worker
from gradquorum.core.rounds.monitoring import Stall
from gradquorum.core.rounds.quorum import Quorum
from gradquorum.core.rounds.records import WaitStats
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.core.rounds.waiters import QueuedTake
from gradquorum.core.values.receipts import ApplyStatus

_CAUSE = "\n  "
"""The start of each cause's line."""

_DROPPED = {
    ApplyStatus.SKIPPED: "skipped for a NaN or an infinity: check this step's batches and the parameters",
    ApplyStatus.REFUSED: "refused: apply at most max_per_worker gradients in a step, or raise that limit",
}


def expire(state: AccumulatorState, take: QueuedTake) -> None:
    """Fail a take that has timed out, unless it has already been served or failed."""
    stall, need = state.stall(), take.needed
    stats = stall.stats
    error = DeadlineExceededError(
        f"take: {describe_progress(stats, need)}{explain(stall, take)}",
        have=stats.have,
        need=need,
        step=stats.step,
        num_stale=stats.num_stale,
    )
    state.withdraw(take, error)


def describe_progress(stats: WaitStats, num_required: Quorum) -> str:
    """Return the counts with which every explanation begins."""
    return (
        f"have {stats.have}, need {num_required} at step {stats.step}; {stats.num_stale} dropped as stale since the "
        "round began"
    )


def explain(stall: Stall, take: QueuedTake | None = None) -> str:
    """Return the text that follows `describe_progress`. It is empty if nothing is known."""
    text = f", {stall.num_deferred} deferred to the next round" if stall.num_deferred else ""
    if ApplyStatus.DUPLICATE in stall.num_rejected:  # A retry is legal, so this gets no advice.
        text += f", {stall.num_rejected[ApplyStatus.DUPLICATE]} ignored as duplicates"
    if take is not None and (older := list(itertools.takewhile(lambda other: other is not take, stall.takes))):
        text += f"; earlier take_grad calls in the queue: {len(older)} (the oldest needs {older[0].needed})"
    return text + "".join(_CAUSE + cause for cause in _causes(stall))


def name_some(workers: Sequence[Worker]) -> str:
    """List the first few workers, and count the others."""
    return Sample(dict.fromkeys(workers[:NUM_NAMED]), len(workers)).describe()


def _causes(stall: Stall) -> Iterator[str]:
    stats, missing, left, num_waiting = stall.stats, stall.missing, stall.left, stall.num_waiting
    if stall.is_unpublished and (num_waiting or (stats.num_stale and stall.is_publication_read)):
        effect = f"{num_waiting} worker(s) wait for it" if num_waiting else "workers may use an earlier step"
        yield f"step {stats.step} is not published: {effect}; call publish() after each update, or loop over rounds()"
    has_names = stall.has_contributors or missing.total or left.total  # A worker's handle passes the step itself.
    if stall.num_stale_from_zero and not stats.have and not has_names:
        yield (
            f"{stall.num_stale_from_zero} gradient(s) of this round were stale with local_step=0, the default: unless "
            "they were just late, pass each gradient's step"
        )
    if missing.total and not (stall.is_unpublished and num_waiting >= missing.total):
        yield f"live workers that have not contributed: {missing.describe()}; check them, or lower num_required"
    if stall.has_contributors and num_waiting and not missing.total and not stall.is_unpublished:
        yield "all live workers have contributed, and wait: start more, lower num_required, or raise max_per_worker"
    if stall.is_edited:
        yield "an assign or a load has outdated the step: each worker must repeat it, as `for step in worker` does"
    if left.total:
        yield (
            f"workers that have left or died: {left.describe()}; look for their errors, which a thread pool hides "
            "until result(). If they have finished, stop taking or lower num_required"
        )
    for status, words in _DROPPED.items():
        if status in stall.num_rejected:
            yield f"{stall.num_rejected[status]} gradient(s) of this round were {words}"
    if stall.num_deferred:
        yield "deferred gradients do not count in this round: pass published_step as their local_step"
