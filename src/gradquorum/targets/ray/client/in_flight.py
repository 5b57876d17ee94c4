"""A client's record of its gradients in flight: accepted, but not yet delivered.

When an actor dies, the accumulator rolls back and loses the gradients in flight. Each client process must then tell its
workers which gradients to resend.

Two fields of the accumulator's replies say which gradients have been delivered:

* `marks` lists the sequence numbers of a worker's recently delivered gradients.
* `watermark` is the serial of the oldest undelivered round.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping

from gradquorum.core.errors import GradientsLostError, UnavailableError
from gradquorum.core.rounds.dedup import NO_MARKS, WINDOW, Marks
from gradquorum.core.rounds.membership import Worker, sort_workers
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.core.system.locks import new_rlock
from gradquorum.core.values.receipts import ApplyStatus
from gradquorum.targets.ray.protocol.messages import ApplyReply, Resumed, WorkerProgress

_KEPT = (ApplyStatus.ACCEPTED, ApplyStatus.DEFERRED)


class _Accepted:
    """Some accepted gradients of one worker, and the thread that submitted the latest one."""

    __slots__ = ("serials", "thread")

    def __init__(self, thread: int) -> None:
        self.thread = thread
        self.serials: dict[int, int] = {}
        """The serial of each gradient's round, by sequence number."""


class InFlight:
    """The record of this process's gradients in flight. It reports each gradient lost in a rollback exactly once.

    Guarded by ``_lock``: all fields. A finalizer (``__del__``) may call this class in a thread that already holds the
    lock. The dicts are therefore changed in place: replacing a dict could lose an entry that the finalizer added.
    """

    def __init__(self) -> None:
        self._lock = new_rlock()
        self._accepted: dict[Worker, _Accepted] = {}
        """Each worker's gradients in flight."""
        self._unsequenced: dict[int, int] = {}
        """The number of accepted gradients without a sequence number, by the serial of their round."""
        self._lost: dict[Worker, _Accepted] = {}
        """Each worker's lost gradients that have not been reported yet."""
        self._num_lost = 0
        """The number of lost gradients without a sequence number that have not been reported yet."""
        self._ended = 0
        """The last incarnation that was rolled back."""
        self._resumed: Resumed | None = None
        """The accumulator's description of that rollback."""

    @property
    def workers(self) -> list[Worker]:
        """The workers that may have gradients in flight."""
        with self._lock:
            return list(self._accepted)

    def note(self, options: ApplyOptions, reply: ApplyReply, thread: int, incarnation: int) -> None:
        """Track a gradient, given the accumulator's reply to it. Forget the gradients that have been delivered."""
        receipt, serial = reply.receipt, reply.serial
        # If the gradient is a duplicate, `first_status` is the status of the original.
        kept = receipt.status in _KEPT or receipt.first_status in _KEPT
        if ApplyStatus.DEFERRED in (receipt.status, receipt.first_status):
            serial += 1  # The gradient came late, and was kept for a later round.
        with self._lock:
            rollback = self._rollback_after(incarnation)
            if rollback is None:
                for other in (other for other in list(self._unsequenced) if other < reply.watermark):
                    self._unsequenced.pop(other, None)
            if options.worker is not None and options.sequence is not None:
                serials = {options.sequence: serial} if kept else {}
                if rollback is None:
                    _add(self._accepted, options.worker, serials, thread)
                    accepted = self._accepted[options.worker].serials
                    before = dict(accepted)
                    for sequence in before.keys() - _undelivered(before, reply.marks, reply.watermark):
                        accepted.pop(sequence, None)
                else:
                    self._lose(options.worker, serials, thread, incarnation, rollback)
            elif receipt.status in _KEPT:
                if rollback is None:
                    self._unsequenced[serial] = self._unsequenced.get(serial, 0) + 1
                elif incarnation != self._ended or rollback.watermark is None or serial >= rollback.watermark:
                    self._num_lost += 1

    def take_over(self, worker: Worker, progress: WorkerProgress, thread: int) -> None:
        """Track the gradients that `worker` already had in flight, for example from a process that has since died."""
        with self._lock:
            rollback = self._rollback_after(progress.incarnation)
            if rollback is None:
                _add(self._accepted, worker, progress.undelivered, thread)
            else:
                self._lose(worker, progress.undelivered, thread, progress.incarnation, rollback)

    def _rollback_after(self, incarnation: int) -> Resumed | None:
        """Return the last rollback if gradients accepted in `incarnation` may have been lost, or else None.

        Nothing is lost if `incarnation` has not ended. Nor is anything lost if the accumulator saves every change to a
        checkpoint file (`is_durable`).
        """
        if self._resumed is None or self._resumed.is_durable or incarnation > self._ended:
            return None
        return self._resumed

    def _lose(
        self, worker: Worker, serials: Mapping[int, int], thread: int, incarnation: int, resumed: Resumed
    ) -> None:
        """Count as lost the gradients that were undelivered when their incarnation ended."""
        watermark = resumed.watermark if incarnation == self._ended else None
        lost = _undelivered(dict(serials), resumed.marks.get(worker), watermark)
        if lost:
            _add(self._lost, worker, lost, thread)

    def roll_back(self, ended: int, resumed: Resumed) -> None:
        """Determine which gradients were lost when the incarnation `ended` was rolled back."""
        with self._lock:
            self._ended, self._resumed = ended, resumed
            if resumed.is_durable:
                return
            for worker, accepted in list(self._accepted.items()):
                self._lose(worker, accepted.serials, accepted.thread, ended, resumed)
            self._accepted.clear()
            watermark = resumed.watermark
            self._num_lost += sum(
                n for serial, n in list(self._unsequenced.items()) if watermark is None or serial >= watermark
            )
            self._unsequenced.clear()

    def has_unreported(self, worker: Worker | None) -> bool:
        """Return whether a loss must be reported before this worker submits another gradient."""
        with self._lock:
            return worker in self._lost or bool(self._num_lost)

    def report(self, reason: str, worker: Worker | None, *, outcome_known: bool = True) -> None:
        """Raise if gradients of `worker`, or any gradients without a sequence number, were lost.

        If `worker` is None, check the workers whose latest lost gradient came from the calling thread. Pass
        ``outcome_known=False`` if a connection broke, and the caller's request may or may not have taken effect.
        The flag is stored in the error.

        Raises:
            UnavailableError: lists the lost gradients, which are not reported again.
        """
        with self._lock:
            if not self._lost and not self._num_lost:
                return
            mine = threading.get_ident()
            workers = list(
                w for w, lost in list(self._lost.items()) if (lost.thread == mine if worker is None else w == worker)
            )
            resend = tuple(
                (worker, sequence)
                for worker in sort_workers(workers)
                for sequence in sorted(self._lost.pop(worker).serials)
            )
            num_lost, self._num_lost = self._num_lost, 0
        if not resend and not num_lost:
            return
        words = [f"{worker!r}: {[s for w, s in resend if w == worker]}" for worker in dict(resend)]
        if num_lost:
            words.append(f"{num_lost} without a sequence number")
        kind = GradientsLostError if self._resumed is not None and self._resumed.has_parameters else UnavailableError
        raise kind(
            f"the current round was lost, because {reason}. Resend these gradients, which had been accepted: "
            f"{'; '.join(words)}",
            outcome_known=outcome_known,
            resend=resend,
            num_lost=num_lost,
        )


def _add(to: dict[Worker, _Accepted], worker: Worker, serials: Mapping[int, int], thread: int) -> None:
    accepted = to.setdefault(worker, _Accepted(thread))
    accepted.serials.update(serials)
    accepted.thread = thread


def _undelivered(serials: Mapping[int, int], marks: Marks | None, watermark: int | None) -> dict[int, int]:
    """Return the entries of `serials` that are not known to be delivered.

    Args:
        serials: the serial of each gradient's round, by sequence number.
        marks: the worker's recently delivered sequence numbers. `marks.window[i]` is nonzero if the sequence number
            `marks.highest - i` was delivered.
        watermark: the serial of the oldest undelivered round, or None if unknown. A gradient that is too old for
            `marks.window` counts as delivered if its serial is below the watermark.
    """
    marks = marks or NO_MARKS
    highest, window = marks.highest, marks.window
    return {
        sequence: serial
        for sequence, serial in serials.items()
        if sequence > highest
        or (
            not window[highest - sequence] if highest - sequence <= WINDOW else watermark is None or serial >= watermark
        )
    }
