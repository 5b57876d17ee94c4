"""Averaging and norms for the sharded tables of one wrapper. Each collective serves any number of tables."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence

import numpy as np
import torch

from gradquorum.core.engine import get_engine
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.report import ledger
from gradquorum.torch.sharding.channel import Channel, Headers, Ints
from gradquorum.torch.sharding.gradient import Parts, ShardedTableGradient, norm_of
from gradquorum.torch.sharding.reading import Reader
from gradquorum.torch.sharding.routing import NO_IDS, Route, Router, no_rows, take
from gradquorum.torch.sharding.shard import AbstractShard
from gradquorum.torch.weights.row_operations import Rows, add_rows

GROUPS: weakref.WeakSet[ShardGroup] = weakref.WeakSet()
"""All groups of this process."""


class ShardGroup:
    """The sharded tables of one wrapper. All ranks must call the same methods in the same order.

    Attributes:
        reader: serves the lookups.
        is_gathered: whether the model's parameters are whole tables now.
    """

    def __init__(self, channel: Channel, shards: Sequence[AbstractShard]) -> None:
        self.channel = channel
        self.shards = shards
        self.is_gathered = False
        self._log = ledger.add_exchange(channel.size, {shard.name: shard.weight for shard in shards}, is_sharded=True)
        self._router = Router(channel, shards)
        self.reader = Reader(self._router)
        self._num_exchanges = 0
        self._finish_averaging: Callable[[], None] | None = None
        GROUPS.add(self)

    def note_step(self, shard: AbstractShard) -> None:
        """Record that a shard has the values of the latest step. This is not a collective."""
        self.reader.forget_fetched(shard)
        shard.last_step = self._num_exchanges

    def why_inconsistent(self, operation: str) -> str | None:
        """Return a message if some ranks have taken an optimizer step that others have not."""
        steps = self.channel.announce(operation, flags=[shard.last_step for shard in self.shards]).flags
        for shard, by_rank in zip(self.shards, steps.T, strict=True):
            if by_rank.min() < by_rank.max():
                return (
                    f"{operation}: {shard.name} is a mix of two steps, because rank {by_rank.argmax()} has taken an "
                    f"optimizer step that rank {by_rank.argmin()} has not"
                )
        return None

    def gradient(self, shard: AbstractShard, parts: Parts) -> ShardedTableGradient:
        """Return a gradient for a table's placeholder. This is not a collective."""
        return ShardedTableGradient(shard, self._whole_norm, parts)

    def start_averaging(self, *, requires_gradients: bool) -> None:
        """Announce this rank's gradients without waiting, unless they are announced already.

        Call this before waiting for DDP's reducer. Otherwise a rank that is in a lookup would never learn of the
        mismatch. With `requires_gradients`, a missing dense gradient counts as zero, as in DDP.
        """
        if self.is_gathered:
            raise InvalidArgumentError("backward: the tables are gathered; train outside of `with ddp.gathered():`")
        if self.reader.averaging is not None:
            self.reader.averaging.is_suspended = False
            return
        unsent, has_gradient = [], []
        for shard in self.shards:
            parts = parts_in(shard)
            unsent.append(parts.unsent if parts else None)
            is_required = parts is None and requires_gradients and not shard.is_sparse and shard.weight.requires_grad
            has_gradient.append(parts is not None or is_required)
        route = self._router.route([rows.ids.numpy() if rows else NO_IDS for rows in unsent])
        self.reader.averaging = self.channel.begin("the end of a backward pass", route.counts, has_gradient)
        average = functools.partial(self._average, unsent, route)
        self._finish_averaging = functools.partial(self.channel.finish, self.reader.averaging, average)

    def suspend_averaging(self) -> None:
        """Allow other exchanges, such as a save, while DDP's reducer lacks gradients and so holds up all ranks."""
        if self.reader.averaging is not None:
            self.reader.averaging.is_suspended = True

    def finish_averaging(self) -> None:
        """Send the announced gradients to their owners, which add the mean to what they already have."""
        finish, self._finish_averaging = self._finish_averaging, None
        assert finish is not None
        self.reader.end_backward()
        finish()

    def _average(self, unsent: Sequence[Rows | None], route: Route, headers: Headers) -> None:
        self._num_exchanges += 1
        self._router.check_counts(headers.counts)
        # A shard gets a gradient even if none of its rows do, so that all shards of a table count the same steps.
        tables = np.flatnonzero(headers.flags.any(0)).tolist()
        ids, values = [route.local_ids[index] for index in tables], []
        for index in tables:
            rows = unsent[index]
            values.append(take(rows.values.numpy(), route.orders[index]) if rows else no_rows(self.shards[index]))
        received = self.channel.all_to_all([*ids, *values], route.counts[:, tables * 2], headers.counts[:, tables * 2])
        for index, its_ids, its_values in zip(tables, received, received[len(tables) :], strict=False):
            shard = self.shards[index]
            self._router.check_ids(shard, its_ids, headers.counts[:, index])
            parts = parts_in(shard)
            if parts is None:
                shard.weight.grad = self.gradient(shard, parts := Parts())
            if parts.unsent is not unsent[index]:
                raise InvalidArgumentError(
                    f"{shard.name}: the gradient changed between two backward passes of one forward pass; add up the "
                    "losses, and call backward once"
                )
            # This sums each row in the order of the ranks.
            distinct, sums = get_engine().merge_rows(its_ids, its_values, torch.get_num_threads())
            with np.errstate(all="ignore"):
                sums /= self.channel.size
            mean = Rows(torch.from_numpy(distinct), torch.from_numpy(sums))
            parts.set(None, mean if parts.mean is None else add_rows(parts.mean, mean, len(shard.weight)))
        self._count_bytes([self.shards[index] for index in tables], ids)

    def _count_bytes(self, shards: Sequence[AbstractShard], ids: Sequence[Ints]) -> None:
        plain_bytes = 0.0
        for shard, its_ids in zip(shards, ids, strict=True):
            (num_rows, dim), dtype = shard.spec
            if not shard.is_sparse:
                plain_bytes += self._log.all_reduce_bytes(num_rows * dim * dtype.itemsize)
            elif not shard.spec.is_keyed:
                plain_bytes += self._log.all_gather_bytes(its_ids.nbytes + len(its_ids) * dim * dtype.itemsize)
        self._log.count(self.channel.sent_bytes, plain_bytes)
        self.channel.sent_bytes = 0

    def _whole_norm(self, wanted: AbstractShard, its_parts: Parts, order: float) -> None:
        """Store the norm of a table's mean gradient. Clipping will need the other tables' norms, so compute all."""
        everything = [its_parts if shard is wanted else parts_in(shard) or Parts() for shard in self.shards]
        ours = np.array([norm_of(parts.mean, order) for parts in everything])
        operation = f"the {order:g}-norm of the gradient of {wanted.name}"
        norms = torch.linalg.vector_norm(self.channel.gather_floats(operation, ours), order, dim=0)
        for parts, norm in zip(everything, norms.tolist(), strict=True):
            parts.norms[order] = norm


def parts_in(shard: AbstractShard) -> Parts | None:
    """Return the parts of a table's `.grad`, or None if it has none."""
    grad = shard.weight.grad
    if grad is None:
        return None
    if type(grad) is not ShardedTableGradient or grad.shard is not shard:
        raise InvalidArgumentError(
            f"{shard.name}: expected the gradient that a backward pass gave this sharded table, got a "
            f"{type(grad).__name__}; to clear the gradient, set .grad to None"
        )
    return grad.parts
