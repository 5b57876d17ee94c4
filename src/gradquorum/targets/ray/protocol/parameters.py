"""The messages about the tables of `Parameters`.

In a step, each worker calls each shard twice (lookup, rows) and the coordinator twice (offer, wait for the step). The
chief's `UpdateRequest` is a take that waits at the coordinator. When its round is complete, the coordinator sends each
shard one `Order`, and the shard merges and steps its rows in place. Keyed tables need one more call to each shard
before that, which reserves their memory.

The coordinator publishes a step as soon as it has sent the update to the shards. A `Stamp` travels with both, so that a
lookup can wait at a shard for the updates that its process has heard of. Steps would not do, as they can go back.

To draw, assign, save or load, the chief has the coordinator pause updates, and calls the shards itself. That also works
after the round has ended. After each pause and each failure, the coordinator compares the `Version` of all shards. If
they differ, all drop their tables, and the chief loads the checkpoint.
"""

from __future__ import annotations

from typing import NamedTuple

from gradquorum.tables.folder import History
from gradquorum.tables.optimizers import RowOptimizer
from gradquorum.tables.table import TableLayout
from gradquorum.targets.ray.protocol.messages import Plan, Published, RollbackPoint, Stamp, TakeKey
from gradquorum.targets.store import Update

Layout = dict[str, TableLayout]
"""The tables of one shard. Their learning rates may be functions, so they come with each update."""


class Version(NamedTuple):
    """The content of a shard's tables. Parameters are whole if all shards have the same version."""

    generation: bytes
    """New whenever the tables are drawn or loaded."""
    step: int
    is_drawn: bool
    """Whether the generation began with initial values, not with a checkpoint."""


class TableStatus(NamedTuple):
    """What a shard knows of the parameters, or the coordinator from all shards."""

    is_bound: bool = False
    """Whether the round has parameters, whole or lost."""
    is_closed: bool = False
    """Whether it had some, and their last maker has closed them."""
    is_recoverable: bool = False
    """Whether their maker has a checkpoint to go back to."""
    version: Version | None = None
    """None unless they are whole."""
    last_update: tuple[TakeKey, Update] | None = None
    """For a chief that asks again because the coordinator died before it answered."""
    history: History | None = None
    """Tells a chief that attaches which checkpoints are this training's."""


class MemberStep(NamedTuple):
    """How one update steps one table."""

    rate: float
    factor: float | None = None
    """What the gradient is scaled by, if it is clipped."""
    optimizer: RowOptimizer | None = None
    """Takes the place of the table's, and is of the same kind."""


class UpdateRequest(NamedTuple):
    """The chief's request for an update."""

    num_required: int
    timeout: float | None
    max_norm: float | None
    members: dict[str, MemberStep] | None
    """Those to step; the others' gradient is dropped. None if rates depend on the step, which is not known yet."""
    step: int | None
    """The step for which they hold; None for any."""
    is_custom: bool = False
    """Whether an optimizer is the user's own. Then the shards try its step before the round is delivered."""
    waits: bool = True
    """If not, the answer may be `Published`, and come as soon as the shards have been sent their orders."""


class RatesWanted(NamedTuple):
    """The answer to a request without the learning rates of its round's step. The round waits for the next request."""

    step: int


UpdateAnswer = Update | Published | RatesWanted | None
"""None if the round was from before a load."""


class Order(NamedTuple):
    """The coordinator's order to a shard: merge these plans, and step the tables by the result."""

    stamp: Stamp
    step: int
    """That of the tables afterwards."""
    plans: tuple[Plan, ...]
    members: dict[str, MemberStep]
    update: tuple[TakeKey, Update] | None = None
    recorded: RollbackPoint | None = None
    """It has this update's delivery, and is stored with it, so that no gradient can count twice."""
