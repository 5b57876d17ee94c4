"""Stores the gradients of a sparse accumulator in a TensorFlow 1 graph (see `python.py`), and reduces them."""

from __future__ import annotations

import itertools
import weakref
from collections import defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from gradquorum.core.engine import get_engine
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.specs import AccumulatorSpec, Options, SparseSpec
from gradquorum.core.inputs.validation import CheckedSparse, check_row_shape, check_sparse
from gradquorum.core.system.locks import new_lock
from gradquorum.tensorflow.callbacks.run_finalizers import run_token, wait_for_finalizers
from gradquorum.tensorflow.session.gates import Gate, HeldGradient, Round
from gradquorum.tensorflow.session.tracking import AbstractSessionObserver, observe_sessions

_tickets = itertools.count()
_take_numbers = itertools.count()


class Offered(NamedTuple):
    """The result of `TicketStore.offer`."""

    ticket: int
    row: NDArray[np.float16]
    """The dummy row to submit to the gate."""
    token: NDArray[np.int64]
    """The run token of the `apply_grad` call. The graph marks it once the gate has counted or dropped the ticket."""


class StartedTake(NamedTuple):
    """The result of `TicketStore.begin_take`."""

    number: int
    has_round: bool
    """Whether the take gets the round of an earlier, interrupted take. Otherwise it must wait on the gate."""
    token: NDArray[np.int64]
    """The take's run token. The graph sets a flag in the token once it has *delivered* the result to the caller."""


class TicketStore(AbstractSessionObserver):
    """Stores the gradients of one accumulator by ticket.

    The `gate` argument of the methods is an integer that identifies a session, and thus that session's gate.

    A take may be interrupted between any two operations. The callback of its run token, the *finalizer*, then cleans
    up in a background thread. Methods that depend on this cleanup first wait for pending finalizers. They must wait
    before they acquire the lock, because the finalizers need the lock too.

    Guarded by ``_lock``: ``_gates`` and their contents.
    """

    def __init__(self, spec: SparseSpec) -> None:
        round_spec = AccumulatorSpec("SparseConditionalAccumulator", {"": spec}, Options())
        self.spec = spec
        self.is_exposed = False
        """Whether the program may set a gate's step without `note_step`."""
        self._reducer = get_engine().sparse_reducer(round_spec.reducer_specs()[0])
        self._lock = new_lock()
        self._gates: defaultdict[int, Gate] = defaultdict(Gate)
        observe_sessions(self)

    # Submitting gradients

    def offer(
        self,
        gate: int,
        indices: ArrayLike,
        values: ArrayLike,
        shape: ArrayLike | None,
        local_step: int | np.int64 | None,
    ) -> Offered:
        """Validate, coalesce and store a gradient. Return its ticket and the dummy row to submit to the gate.

        That row is all zeros. The gate uses only its shape, to check that all rows of a round match.

        Raises:
            InvalidArgumentError: the gradient is invalid. docs/guarantees.md lists the checks.
            MemoryError: the gradient could not be stored.
        """
        gradient, seen = check_offer(
            self.spec, indices, values, shape, local_step, lambda: self._row_shape_of_round(gate)
        )
        # `borrowed` means that the values are in the caller's memory, which may change later, so they must be copied.
        block = self._reducer.block(gradient.indices, gradient.values, zero_copy=not gradient.borrowed)
        ticket = next(_tickets)
        token = run_token()
        step = None if local_step is None else int(local_step)
        with self._lock:
            state = self._gates[gate]
            state.held[ticket] = HeldGradient(block, gradient.row_shape, step, state, token)
        return Offered(ticket, np.zeros((1, *seen), np.float16), token.array)

    def drop(self, gate: int, ticket: int) -> None:
        """Record that the gate's count did not rise while a ticket was submitted, and free the gradient if it is stale.

        The other tickets need no call, because `Gate.note_arrivals` reads their run tokens.
        """
        with self._lock:
            state = self._gates[gate]
            held = state.held.get(ticket)
            if held is None or held.has_arrived:
                return
            # Either the gate dropped the gradient or a take lowered the count. So free the gradient only if no take has
            # run since `offer`. `is_quiet` means that no take was waiting during `offer`, and `begun` changes whenever
            # a take begins. A late gradient is stale in any case, unless the step was set meanwhile.
            is_late = held.is_late and held.num_notes == state.num_notes and not self.is_exposed
            if is_late or (held.is_quiet and held.begun == state.begun):
                del state.held[ticket]
                return
            held.has_arrived, held.begun = True, state.begun

    def note_step(self, gate: int, step: int) -> None:
        """Record a gate's step. Call this with `UNKNOWN_STEP` before the step is set, and with the new one after."""
        with self._lock:
            self._gates[gate].note_step(step)

    # Takes

    def begin_take(self, gate: int, num_required: int) -> StartedTake:
        """Begin a take.

        Args:
            gate: the session's number.
            num_required: the number of gradients to wait for. A value below 1 is always passed on to the gate, which
                rejects it.
        """
        wait_for_finalizers()
        with self._lock:
            state = self._gates[gate]
            number = next(_take_numbers)
            token = self._take_token(gate, number)
            state.note_arrivals()
            state.begun = number + 1
            has_round = bool(state.undelivered) and num_required >= 1
            state.rounds[number] = state.undelivered.pop(0) if has_round else None
            if not has_round:
                state.waiting.add(number)
        return StartedTake(number, has_round, token)

    def merge_take(self, gate: int, number: int, tickets: NDArray[Any]) -> list[NDArray[Any]]:
        """Sum or average a take's round, and return the result's indices, values and shape.

        The tickets form a new round, unless `begin_take` already gave this take the round of an interrupted one.

        Raises:
            MemoryError: there is no memory for the result. The round is kept for the next take.
        """
        wait_for_finalizers()
        with self._lock:
            state = self._gates[gate]
            round_ = state.rounds[number]
            if round_ is None:
                held = [state.held.pop(int(ticket), None) for ticket in tickets]
                state.end_wait(number, is_served=True)
                present = list(each for each in held if each is not None)
                state.advance_step(number, present)
                if len(present) < len(held):
                    raise RuntimeError(
                        f"take_grad: {len(held) - len(present)} of {len(held)} gradients are missing from this "
                        "process; the session must run in the process that built the graph"
                    )
                state.keep(Round(present))
                round_ = state.rounds[number] = state.undelivered.pop(0)
        if round_.merged is None:
            round_.merged = self._merge(round_.held)
        return round_.merged

    def _finalize_take(self, gate: int, number: int, is_delivered: bool) -> None:
        """Handle the release of a take's run token. If the round was not delivered, keep it for the next take."""
        state = self._gates.get(gate)
        if state is not None and number in state.rounds:
            round_ = state.rounds.pop(number)
            state.end_wait(number, is_served=False)
            if round_ is not None and not is_delivered:
                state.keep(round_)

    def _merge(self, round_: list[HeldGradient]) -> list[NDArray[Any]]:
        known = (held.row_shape for held in round_ if held.row_shape is not None)
        dims = tuple(size or 0 for size in self.spec.shape[1:])
        indices, values, _ = self._reducer.merge([held.block for held in round_], next(known, dims), len(round_))
        rows = self.spec.shape[0] if self.spec.shape else None
        return [indices, values, np.array((-1 if rows is None else rows, *values.shape[1:]), np.int64)]

    # Cleanup and helpers

    def session_gone(self, number: int) -> None:
        with self._lock:
            self._gates.pop(number, None)

    def _take_token(self, gate: int, number: int) -> NDArray[np.int64]:
        """Return a run token whose release calls `_finalize_take` under the lock, if this store still exists."""
        reference = weakref.ref(self)

        def on_release(is_marked: bool) -> None:
            store = reference()
            if store is not None:
                with store._lock:  # noqa: SLF001  # `store` is `self`, held weakly
                    store._finalize_take(gate, number, is_marked)  # noqa: SLF001

        return run_token(on_release).array

    def _row_shape_of_round(self, gate: int) -> tuple[int, ...] | None:
        """Return the row shape of the gradients that the gate seems to have counted, or None if it is unknown."""
        with self._lock:
            self._gates[gate].note_arrivals()
            shapes = list(held.row_shape for held in self._gates[gate].held.values() if held.seems_counted)
        return next((shape for shape in reversed(shapes) if shape is not None), None)


def check_offer(
    spec: SparseSpec,
    indices: ArrayLike,
    values: ArrayLike,
    shape: ArrayLike | None,
    local_step: object,
    row_shape_of_round: Callable[[], tuple[int, ...] | None],
) -> tuple[CheckedSparse, tuple[int, ...]]:
    """Validate a gradient. Return it, and the row shape to pass to the gate.

    Raises:
        InvalidArgumentError: the gradient is invalid. docs/guarantees.md lists the checks.
    """
    gradient, _ = check_sparse(spec, "", indices, values, shape, local_step, allow_empty_shape=False)
    if gradient.row_shape is not None and gradient.shape_error is None:
        return gradient, gradient.row_shape
    expected = row_shape_of_round()
    if gradient.shape_error is not None:
        # The row shape is wrong. Like TensorFlow, first check for a mismatch with the accumulated gradients.
        assert gradient.row_shape is not None
        if expected is not None:
            check_row_shape("", spec, expected, gradient.row_shape)
        raise InvalidArgumentError(gradient.shape_error)
    if expected is not None:  # The gradient is empty, and has no row shape.
        return gradient, expected
    known = tuple(size for size in spec.shape[1:] if size is not None)
    if len(known) < len(spec.shape[1:]):
        raise InvalidArgumentError(
            f"Shape mismatch: expected values rank at least {len(spec.shape)}, got 1; "
            "in a graph, give an empty gradient the shape [0, *row]"
        )
    return gradient, known
