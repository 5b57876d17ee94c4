"""Pipelined `apply_grad` calls: a background thread sends in one batch all gradients that have queued up.

After a rollback, the gradients of a batch that have no answer are resent one by one.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from gradquorum.core.accumulator.control import Operation
from gradquorum.core.errors import ClosedError, GradQuorumError, NoAnswerError, UnavailableError
from gradquorum.core.inputs.plain import PlainGradient
from gradquorum.core.inputs.validation import CheckedGradient
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.core.system.locks import Condition
from gradquorum.core.system.threads import Daemon
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.targets.futures import BackgroundFuture
from gradquorum.targets.ray.client.apply import Sender
from gradquorum.targets.ray.client.session import Session
from gradquorum.targets.ray.protocol.messages import Aborted, Answer, Prepared


class PendingApply(BackgroundFuture[ApplyReceipt]):
    """A future for the receipt of a pipelined apply."""

    status = None
    """Always None. A receipt has a `status`, and the caller of `apply` reads it even if it gets a future instead."""


class _Submitted(NamedTuple):
    """A queued gradient, already split by shard, with the id of the thread that submitted it."""

    prepared: Prepared
    thread: int
    future: PendingApply


class SubmittingClient:
    """A worker's pipeline to an accumulator on Ray. `apply` queues a gradient and returns a future.

    Guarded by ``_changed``: ``_waiting``, ``_num_in_flight`` and ``_closed``.
    """

    def __init__(
        self, sender: Sender, session: Session, max_in_flight: int, control: Callable[[Operation[object]], object]
    ) -> None:
        self.control = control
        """Runs an operation at once, without queuing it. The accumulator needs that to word a shape error."""
        self._sender = sender
        self._session = session
        self._max_in_flight = max_in_flight
        self._changed = Condition()
        self._waiting: deque[_Submitted] = deque()
        self._num_in_flight = 0
        self._closed = False
        self._thread = Daemon(self._run, "submit")
        self._thread.start()

    def apply_plain(self, gradient: PlainGradient, options: ApplyOptions) -> None:
        """Return None: a pipeline has no fast path. The accumulator then validates the gradient and calls `apply`."""

    def apply(self, gradients: CheckedGradient, options: ApplyOptions) -> PendingApply:
        """Queue a gradient. Block only while `max_in_flight` gradients are pending."""
        # Unless `zero_copy` is set, copy the gradient now, so that the caller can reuse its arrays.
        prepared = self._sender.prepare(gradients, options, keep=not options.zero_copy)
        future = PendingApply()
        future.set_running_or_notify_cancel()
        submitted = _Submitted(prepared, threading.get_ident(), future)
        with self._changed:
            self._changed.wait_for(lambda: self._closed or self._num_in_flight < self._max_in_flight)
            if self._closed:
                raise ClosedError("this pipeline has been closed; make a new one to continue")
            # Notify first, so that Ctrl-C cannot make `_num_in_flight` and `_waiting` disagree. Python can raise
            # `KeyboardInterrupt` inside `notify_all`, but not between the two lines after it.
            self._changed.notify_all()
            self._num_in_flight += 1
            self._waiting.append(submitted)
        return future

    def end(self) -> None:
        """Tell the thread to exit once every submitted gradient has its reply."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()

    def close(self) -> None:
        """Wait until every submitted gradient has its reply, and stop the thread."""
        self.end()
        self._thread.join()

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._closed or bool(self._waiting))
                taken = list(self._waiting)
                self._waiting.clear()
            if not taken:
                return
            self._send(taken)

    def _send(self, taken: list[_Submitted]) -> None:
        """Send a batch, and resolve its futures. A gradient that got no reply is retried separately."""
        seen, call = self._session.incarnation, None
        answers: list[Answer] | None = None
        unsaved: UnavailableError | None = None
        try:
            call = self._sender.send_together(seen, [one.prepared for one in taken])
        except NoAnswerError as error:
            unsaved = error
        except Exception:  # Each gradient then gets its own error.
            pass
        if call is not None:
            try:
                reply = self._session.get(call)
                answers = [None] * len(taken) if isinstance(reply, Aborted) else reply
            except GradQuorumError as error:
                call = None  # The coordinator replied with an error, so treat the batch as not sent.
                if isinstance(error, UnavailableError) and not error.outcome_known:
                    # Despite this error, the gradients may have been accepted. For example, the coordinator may have
                    # failed only afterward, while writing a checkpoint.
                    unsaved = error
            except Exception:  # The call was lost.
                pass
        for i, one in enumerate(taken):
            options = one.prepared.options
            try:
                # The coordinator detects duplicates by their sequence numbers. A gradient without one must not be
                # resent if it may have been accepted. Resending to a silent actor would only repeat the wait.
                if unsaved is not None and (options.sequence is None or isinstance(unsaved, NoAnswerError)):
                    raise unsaved
                if answers is None and options.sequence is None and call is not None:
                    self._session.resume(seen)
                    raise UnavailableError("a call was lost; the gradient may have been accepted", outcome_known=False)
                if answers is None or answers[i] is None:
                    receipt = self._sender.call_with_retry(self._sender.renewed(one.prepared), one.thread)
                else:
                    receipt = self._sender.receipt(options, answers[i], one.thread, seen)
            except BaseException as error:
                self._end(one.future.set_exception, error)
            else:
                self._end(one.future.set_result, receipt)

    def _end(self, end: Any, outcome: Any) -> None:
        """Free a gradient's slot in the pipeline, and resolve its future with ``end(outcome)``."""
        with self._changed:
            self._num_in_flight -= 1
            self._changed.notify_all()
        end(outcome)
