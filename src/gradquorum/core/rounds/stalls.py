"""The explanation of a stalled round, which a take's timeout and the log of a long wait share.

It is worded outside the state lock, from a `View`. Each cause gets one line with its cure, and only if it applies.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence

from gradquorum.core.errors import DeadlineExceededError
from gradquorum.core.rounds.membership import Worker, sort_workers
from gradquorum.core.rounds.monitoring import View, wait_stats
from gradquorum.core.rounds.records import WaitStats
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.core.rounds.waiters import Ticket
from gradquorum.core.values.receipts import ApplyStatus
from gradquorum.core.values.text import in_digits, printable

_MAX_NAMES = 5
_MAX_CHARACTERS = 80
"""The most characters of a worker's name, and of its reason for leaving."""
_CAUSE = "\n  "
"""The start of each cause's line."""

_DROPPED = {
    ApplyStatus.SKIPPED: "skipped for a NaN or an infinity: check this step's batches and the parameters",
    ApplyStatus.REFUSED: "refused: apply at most max_per_worker gradients in a step, or raise that limit",
    ApplyStatus.DUPLICATE: "dropped as duplicates: give each worker its own name, and each gradient its own sequence",
}


def expire(state: AccumulatorState, ticket: Ticket) -> None:
    """Fail a take that has timed out, unless it has already been served or failed."""
    view, need = state.view(), ticket.num_required
    stats = wait_stats(view)
    error = DeadlineExceededError(
        f"take: {describe_progress(stats, need)}{explain(view, ticket)}",
        have=stats.have,
        need=need,
        step=stats.step,
        num_stale=stats.num_stale,
    )
    state.withdraw(ticket, error)


def describe_progress(stats: WaitStats, num_required: int) -> str:
    """Return the counts with which every explanation begins."""
    return (
        f"have {stats.have}, need {num_required} at step {stats.step}; {stats.num_stale} dropped as stale since the "
        "round began"
    )


def explain(view: View, ticket: Ticket | None = None) -> str:
    """Return the text that follows `describe_progress`. It is empty if nothing is known."""
    text = f", {view.num_deferred} deferred to the next round" if view.num_deferred else ""
    if ticket is not None and (older := list(itertools.takewhile(lambda other: other is not ticket, view.takes))):
        text += f"; earlier take_grad calls in the queue: {len(older)} (the oldest needs {older[0].num_required})"
    return text + "".join(_CAUSE + cause for cause in _causes(view))


def explanation_in(error: DeadlineExceededError) -> str:
    """Return the result of `explain` from a take's timeout, which may come from another process."""
    return str(error).partition(" since the round began")[2]


def name_some(workers: Sequence[Worker], reasons: Mapping[Worker, str] | None = None) -> str:
    """List the first few workers, each with its entry in `reasons`, and count the others."""
    names = []
    for worker in sort_workers(workers[:_MAX_NAMES]):
        name = _shortened(repr(worker) if isinstance(worker, str) else in_digits(worker))
        if reasons and worker in reasons:
            name += f" ({_shortened(printable(reasons[worker]))})"
        names.append(name)
    num_others = len(workers) - len(names)
    return ", ".join(names) + (f" and {num_others} more" if num_others else "")


def _shortened(text: str) -> str:
    return text if len(text) <= _MAX_CHARACTERS else text[: _MAX_CHARACTERS - 3] + "..."


def _causes(view: View) -> Iterator[str]:
    missing, is_unpublished = view.missing, view.published_step < view.step
    if is_unpublished and (view.num_waiting or view.num_stale):
        effect = f"{view.num_waiting} worker(s) wait for it" if view.num_waiting else "workers may use an earlier step"
        yield f"step {view.step} is not published: {effect}; call publish() after each update, or loop over rounds()"
    if view.num_stale and not view.num_gradients and not view.workers:  # A worker's handle passes the step itself.
        yield f"{view.num_stale} gradient(s) of this round were stale: pass each gradient's step as local_step"
    if missing and not (is_unpublished and view.num_waiting >= len(missing)):
        yield f"live workers that have not contributed: {name_some(missing)}; check them, or lower num_required"
    if view.contributors and view.num_waiting and not missing and not is_unpublished:
        yield "all live workers have contributed, and wait: start more, lower num_required, or raise max_per_worker"
    if left := [worker for worker, is_live in view.workers.items() if not is_live]:
        yield (
            f"workers that have left or died: {name_some(left, view.reasons)}; look for their errors, which a thread "
            "pool hides until result(), and start them again"
        )
    for status, words in _DROPPED.items():
        if status in view.num_rejected:
            yield f"{view.num_rejected[status]} gradient(s) of this round were {words}"
    if view.num_deferred:
        yield "deferred gradients do not count in this round: pass published_step as their local_step"
