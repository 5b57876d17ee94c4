"""The control operations: all short calls on an accumulator, other than `apply_grad` and `take_grad`.

Each operation is a class whose fields are the call's arguments. Its `run` method must never block. It executes in the
process that holds the accumulator's state, an `AccumulatorState`.

If the accumulator lives in a server process, a client sends the operation as a message. The server validates the fields
against their type annotations, so give each field the narrowest type. A field holds a number, a bool, None, a
string, a worker's id, the workers' positions or a `BatchSet`. The client decodes the reply as the return type of
`run`.
"""

from __future__ import annotations

from typing import Annotated, ClassVar, Generic, TypeVar

from msgspec import Meta, Struct

from gradquorum.core.rounds import monitoring, stalls
from gradquorum.core.rounds.activity import Recording
from gradquorum.core.rounds.arrivals import ArrivalReport, arrival_report
from gradquorum.core.rounds.batch_set import NO_BATCHES, BatchSet
from gradquorum.core.rounds.epochs import Roster
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.records import Start, WaitStats
from gradquorum.core.rounds.state import MAX_STEP, AccumulatorState
from gradquorum.core.rounds.waiters import Handle

T = TypeVar("T")

Step = Annotated[int, Meta(ge=-MAX_STEP - 1, le=MAX_STEP)]
Count = Annotated[int, Meta(ge=1, le=MAX_STEP)]


class Operation(Struct, Generic[T], frozen=True, array_like=True, forbid_unknown_fields=True):
    """A control operation whose result is a `T`."""

    mutates: ClassVar[bool] = False
    """Whether the operation changes saved state. If so, a server with checkpoints saves before it replies."""
    is_idempotent: ClassVar[bool] = True
    """Whether a client may retry the operation if the reply was lost."""

    def run(self, state: AccumulatorState, handle: Handle) -> T:
        """Execute the operation in the process that hosts the `AccumulatorState`."""
        raise NotImplementedError


class NumAccumulated(Operation[int], frozen=True):
    """The number of gradients in the open round."""

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        return state.num_accumulated(handle)


class NumAccepted(Operation[int], frozen=True):
    """The number of gradients of one worker in the open round."""

    worker: Worker

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        return state.num_accepted(handle, self.worker)


class NumDeferred(Operation[int], frozen=True):
    """The number of stale gradients that are kept for the next round instead of being dropped."""

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        return state.num_deferred


class NumUndelivered(Operation[int], frozen=True):
    """The number of finished rounds whose take was interrupted. Later takes will return their results."""

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        return state.num_undelivered


class NumWorkers(Operation[int], frozen=True):
    """The number of workers that have joined and have not left. A caller that gives no worker name is not counted."""

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        return state.num_workers


class LastSequence(Operation[int], frozen=True):
    """The highest `sequence` number that a worker has passed to `apply_grad`, or -1. These numbers identify retries."""

    worker: Worker

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        return state.last_sequence(handle, self.worker)


class RowShape(Operation[tuple[int, ...] | None], frozen=True):
    """The row shape that a member's gradient for `local_step` must have, or None if the round has no rows of it."""

    member: Annotated[int, Meta(ge=0)]
    local_step: Step | None

    def run(self, state: AccumulatorState, handle: Handle) -> tuple[int, ...] | None:
        row_shapes = state.row_shapes_for(self.local_step)
        return row_shapes[self.member] if self.member < len(row_shapes) else None


class GlobalStep(Operation[int], frozen=True):
    """The global step: the number of the step whose gradients are being collected."""

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        return state.step


class SetGlobalStep(Operation[int], frozen=True):
    """Set the global step, and return its previous value."""

    mutates = True
    step: Step

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        return state.set_step(handle, self.step)


class PublishedStep(Operation[int], frozen=True):
    """The step of the parameters that workers can read."""

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        return state.publication.read()


class Begin(Operation[Start], frozen=True):
    """The published step and the position of a worker that is about to begin that step."""

    worker: Worker

    def run(self, state: AccumulatorState, handle: Handle) -> Start:
        return state.begin(self.worker)


class Position(Operation[int], frozen=True):
    """The number of gradients of one worker that were used or skipped, or that wait for a take."""

    worker: Worker

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        state.scheduler.check_no_queue(self.worker)
        return state.positions.read(self.worker)


class NumBatches(Operation[int], frozen=True):
    """The number of the queue's batches that were skipped, or have been delivered to a take."""

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        return state.num_batches()


class EndEpoch(Operation[bool], frozen=True):
    """End the epoch if it is over, or raise if workers have died; see `AccumulatorState.end_epoch`."""

    mutates = True
    is_idempotent = False

    def run(self, state: AccumulatorState, handle: Handle) -> bool:
        return state.end_epoch(handle)


class ExpectRestart(Operation[None], frozen=True):
    """Let the epoch wait for a worker that has failed, or for all dead workers if `worker` is None."""

    worker: Worker | None

    def run(self, state: AccumulatorState, handle: Handle) -> None:
        state.expect_restart(handle, self.worker)


class GetRoster(Operation[Roster], frozen=True):
    """The numbered workers that have finished, have died or have not joined."""

    has_timed_out: bool = False
    """Whether the chief is about to raise an epoch's timeout."""

    def run(self, state: AccumulatorState, handle: Handle) -> Roster:
        return state.roster(has_timed_out=self.has_timed_out)


class Publish(Operation[int], frozen=True):
    """Publish a step, by default the global step, and return the published step."""

    mutates = True
    step: Step | None
    only_increase: bool = False
    """Whether to ignore a step that is below the published step or above the global step."""

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        return state.publish(handle, self.step, only_increase=self.only_increase)


class Discard(Operation[int], frozen=True):
    """Drop the gradients of the open round and those kept for the next round, and return how many there were."""

    mutates = True
    is_idempotent = False  # A retry would drop the gradients that have arrived since.

    def run(self, state: AccumulatorState, handle: Handle) -> int:
        return state.discard(handle)


class BindParameters(Operation[None], frozen=True):
    """Record that the accumulator feeds a `Parameters` object.

    From now on, the accumulator rejects a gradient if its step is above the global step or its row shape is wrong.
    """

    def run(self, state: AccumulatorState, handle: Handle) -> None:
        state.bind_parameters(handle)


class Outdate(Operation[int | None], frozen=True):
    """Make the workers repeat their step, because the parameters were edited; see `AccumulatorState.outdate`."""

    mutates = True
    num_exempt: int

    def run(self, state: AccumulatorState, handle: Handle) -> int | None:
        return state.outdate(handle, self.num_exempt)


class AddTableAddress(Operation[list[str]], frozen=True):
    """Record where new `Parameters` have their tables in shared memory, and return the earlier addresses."""

    address: str

    def run(self, state: AccumulatorState, handle: Handle) -> list[str]:
        state.check_open(handle)
        return state.hosting.add_table_address(self.address)


class TableAddresses(Operation[list[str]], frozen=True):
    """The addresses that `AddTableAddress` has recorded, oldest first."""

    def run(self, state: AccumulatorState, handle: Handle) -> list[str]:
        state.check_open(handle)
        return list(state.hosting.table_addresses)


class RollBack(Operation[None], frozen=True):
    """Atomically drop all gradients that wait for a take, set the global step to `step`, and publish it."""

    mutates = True
    is_idempotent = False
    step: Step
    positions: tuple[tuple[Worker, Annotated[int, Meta(ge=0, le=MAX_STEP)]], ...] | None = None
    """The positions of all workers at that step. None only takes back the dropped gradients."""
    num_workers: Count | None = None
    """The number of workers that `positions` are for, if it is known."""
    batches: BatchSet = NO_BATCHES
    """The queue's batches at that step. It is ignored without `positions`."""
    other_job: str | None = None
    """See `Progress.other_job`."""
    is_dry_run: bool = False
    """Whether only to check that the request can be sent."""

    def run(self, state: AccumulatorState, handle: Handle) -> None:
        if not self.is_dry_run:
            state.positions.note_load(self.num_workers, self.other_job)
            positions = None if self.positions is None else dict(self.positions)
            state.roll_back(handle, self.step, positions, self.batches)


class ObserveArrivals(Operation[None], frozen=True):
    """Start a new recording of arrival times, which keeps the last `num_rounds` rounds. None stops recording."""

    num_rounds: Count | None

    def run(self, state: AccumulatorState, handle: Handle) -> None:
        num_gradients = state.num_accumulated(handle)
        state.activity.observe(self.num_rounds, state.step, num_gradients)


class ReportArrivals(Operation[ArrivalReport], frozen=True):
    """The report on the recorded arrival times."""

    def run(self, state: AccumulatorState, handle: Handle) -> ArrivalReport:
        state.check_open(handle)
        return arrival_report(state.activity.arrival_times())


class GetRecording(Operation[Recording], frozen=True):
    """The counters and timestamps from which statistics and reports are computed."""

    def run(self, state: AccumulatorState, handle: Handle) -> Recording:
        state.check_open(handle)
        return monitoring.recording(state.view(), state.activity)


class ExplainStall(Operation[tuple[WaitStats, str]], frozen=True):
    """The counts that a take logs during a long wait, and the explanation that follows them."""

    is_epoch: bool = False

    def run(self, state: AccumulatorState, handle: Handle) -> tuple[WaitStats, str]:
        stall = state.stall(is_epoch=self.is_epoch)
        return stall.stats, stalls.explain(stall)


class IsClosed(Operation[bool], frozen=True):
    """Whether the handle has been closed, for example by ``close(for_all=True)`` on another handle."""

    def run(self, state: AccumulatorState, handle: Handle) -> bool:
        return handle.closed


OPERATIONS = {kind.__name__: kind for kind in Operation.__subclasses__()}
"""All operations, by the names that identify them in messages."""
