"""The messages about the tables of `Parameters`.

The *chief* is the process that created the `Parameters`. A *round* is the gradients of one step, and each table is one
*member* of the accumulator group.

In each step, a worker calls each shard twice (to look up rows and to send its gradient's rows) and the coordinator
twice (to send the gradient's metadata and to wait for the next step). The chief's `UpdateRequest` waits at the
coordinator, as a `take_grad` call would. When the round is complete, the coordinator sends each shard one `Order`, and
the shard merges the gradients and updates its rows in place. Keyed tables need one earlier call to each shard, which
reserves their memory.

The coordinator announces ("publishes") the next step to the workers as soon as it has sent the update, which the shards
may not have applied yet. So the update and the published step carry the same `Stamp`, and a lookup waits at a shard for
the latest stamp that its process has seen. The step cannot serve this purpose, because it can decrease.

To initialize, assign, save or load, the chief asks the coordinator to pause updates, and then calls the shards
directly. These direct calls also work after the accumulator has closed. After each pause and each failure, the
coordinator compares the `Version` of all shards. If the versions differ, all shards drop their tables, and the chief
loads the checkpoint.
"""

from __future__ import annotations

from typing import NamedTuple

from gradquorum.tables.folder import History
from gradquorum.tables.optimizers import RowOptimizer
from gradquorum.tables.table import TableLayout
from gradquorum.targets.ray.protocol.messages import Plan, Published, RollbackPoint, Stamp, TakeKey
from gradquorum.targets.store import Update

Layout = dict[str, TableLayout]
"""The layout of each table on one shard. It omits learning rates, which may be functions and come with each update."""


class Version(NamedTuple):
    """The version of a shard's tables. The parameters are consistent if all shards have the same version."""

    generation: bytes
    """A random value that changes whenever the tables are initialized or loaded."""
    step: int
    is_drawn: bool
    """Whether the generation started from initial values rather than from a checkpoint."""


class TableStatus(NamedTuple):
    """The status of the parameters on one shard, or the coordinator's summary of all shards."""

    is_bound: bool = False
    """Whether the accumulator has parameters, even if they are lost."""
    is_closed: bool = False
    """Whether the accumulator had parameters, and their last chief has closed them."""
    is_recoverable: bool = False
    """Whether the chief has a checkpoint to roll back to."""
    version: Version | None = None
    """The tables' version, or None if they are missing or inconsistent."""
    last_update: tuple[TakeKey, Update] | None = None
    """The latest update and its request's key. A chief gets it again if the coordinator died before replying."""
    history: History | None = None
    """The checkpoints that belong to this training run, for a chief that attaches later."""


class MemberStep(NamedTuple):
    """The optimizer settings for one table in one update."""

    rate: float
    factor: float | None = None
    """The factor that scales the gradient, if it is clipped."""
    optimizer: RowOptimizer | None = None
    """An optimizer of the same kind that replaces the table's optimizer."""


class UpdateRequest(NamedTuple):
    """The chief's request for an update."""

    num_required: int
    timeout: float | None
    max_norm: float | None
    members: dict[str, MemberStep] | None
    """The members to update; the gradients of other members are dropped.

    This is None if the learning rates depend on the step, which the chief does not know yet.
    """
    step: int | None
    """The step for which `members` is valid, or None for any step."""
    is_custom: bool = False
    """Whether any optimizer is user-defined. If so, the shards do a dry run first, so an error loses no gradients."""
    waits: bool = True
    """Whether to wait for the shards. If False, the reply may be `Published`, sent once the update is dispatched."""


class RatesWanted(NamedTuple):
    """The reply to a request that lacks the learning rates for `step`. The round is kept for the next request."""

    step: int


UpdateAnswer = Update | Published | RatesWanted | None
"""The reply to an `UpdateRequest`. It is None if the round predates a checkpoint load."""


class Order(NamedTuple):
    """The coordinator's command to a shard: merge the gradients that `plans` list, and update the tables with them."""

    stamp: Stamp
    step: int
    """The step of the tables after the update."""
    plans: tuple[Plan, ...]
    members: dict[str, MemberStep]
    update: tuple[TakeKey, Update] | None = None
    """The new value of `TableStatus.last_update`."""
    recorded: RollbackPoint | None = None
    """The state that an actor failure would roll back to. It lists this update's gradients as used.

    The shard stores it in the same call that applies the update, so a resent gradient cannot be applied twice.
    """
