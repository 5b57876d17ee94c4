"""Averaging the gradients of embedding tables over the ranks of `DistributedDataParallel`, after a backward pass.

The ranks first all-gather their headers. A header lists how many gradient rows its rank has for each table. The headers
alone determine the remaining collectives, so all ranks run the same ones. Each rank then broadcasts its ids and rows as
one message, and averages all messages in rank order. A table is all-reduced instead if that is cheaper.

For each table, the header also says whether the rank can defer the optimizer's updates of untouched rows. Deferring
changes the rounding, and the ranks' tables must stay bitwise identical. So either all ranks defer or none does.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.values.gradients import SparseGradient
from gradquorum.torch.ddp.costs import ID_BYTES, Count, needs_all_reduce
from gradquorum.torch.ddp.tables import Layout, Table
from gradquorum.torch.modules import sparse_spec
from gradquorum.torch.report import ledger
from gradquorum.torch.weights.gradients import has_rows
from gradquorum.torch.weights.lockstep import Deferral
from gradquorum.torch.weights.row_operations import Rows
from gradquorum.torch.weights.sparsified import SparsifiedWeight

PROTOCOL = 3
"""The version of the messages, and of the rules that keep the ranks bitwise identical."""

_ALIGNMENT = 64
"""Each array in a message begins at a multiple of this."""

Gradient = Rows | Tensor | None


class _Headers(NamedTuple):
    """What the ranks have announced. The counts and the deferral states are `[ranks, tables]`."""

    counts: NDArray[np.int64]
    deferrals: NDArray[np.int64]
    is_active: NDArray[np.bool_]
    """For each rank, whether it still has inputs."""


class Exchange:
    """Averages the gradients of some tables, once for each backward pass outside DDP's `no_sync`."""

    def __init__(self, tables: Sequence[Table], num_ranks: int) -> None:
        self._tables = tables
        self._log = ledger.add_exchange(num_ranks, {table.name: table.weight for table in tables})
        specs = {table.name: sparse_spec(table.weight, table.dtype, "MEAN_BY_COUNT") for table in tables}
        self._accumulator = AccumulatorGroup(specs, compact=False, num_threads=torch.get_num_threads())
        self._works: list[dist.Work] = []
        """The handles of the latest collectives.

        The handles keep the collectives' tensors alive. Otherwise a Gloo thread could free a tensor while Python is
        exiting, which aborts the process.
        """

    def average(self, group: dist.ProcessGroup, *, include_joined: bool) -> None:
        """Replace each table's `.grad` by the mean over the ranks, unless it is None or unused on every rank.

        Args:
            group: the process group.
            include_joined: whether the divisor includes the ranks that have run out of inputs.

        Raises:
            InvalidArgumentError: this rank's gradient or another rank's message is invalid.
        """
        gradients = [table.local_gradient() for table in self._tables]
        header = []
        for table, gradient in zip(self._tables, gradients, strict=True):
            header.append((_count(gradient), _deferral(table), table.is_used))
            table.is_used = False
        counts, deferrals, is_active = self._gather_headers(group, header)
        is_counted = is_active | include_joined
        messages, means = self._communicate(group, counts, gradients, int(is_counted.sum()))
        self._count_bytes(messages[group.rank()], [one for one in self._tables if one.name in means])
        means |= self._mean_of_rows([message for message, counted in zip(messages, is_counted, strict=True) if counted])
        for table, states in zip(self._tables, deferrals[is_active].T.tolist(), strict=True):
            mean = means.get(table.name)
            if mean is not None:
                table.assign(mean)
            elif has_rows(grad := table.weight.grad):  # The optimizer will apply what is left from an earlier pass.
                mean = Rows(grad.ids, grad.rows)
            if type(weight := table.weight) is SparsifiedWeight:
                weight.policy.follow_ranks(weight, states, mean.ids if isinstance(mean, Rows) else None)

    def shadow(self, group: dist.ProcessGroup) -> None:
        """Run the same collectives as `average`, without gradients. A rank that has run out of inputs calls this."""
        headers = self._gather_headers(group, [(Count.JOINED, Deferral.IMPOSSIBLE, False)] * len(self._tables))
        self._communicate(group, headers.counts, [None] * len(self._tables), 1)

    def _gather_headers(self, group: dist.ProcessGroup, header: Sequence[tuple[int, int, bool]]) -> _Headers:
        mine = np.array([header] * group.size(), np.int64)
        headers = np.empty_like(mine)
        # Gloo's all-to-all takes one round, whereas its all-gather goes around a ring.
        self._works = [group.alltoall_base(torch.from_numpy(headers), torch.from_numpy(mine), [], [])]
        self._works[0].wait()
        counts, deferrals, is_used = headers.transpose(2, 0, 1)
        for table, column in zip(self._tables, counts.T.tolist(), strict=True):
            _check_counts(table, column)
        is_active = counts[:, 0] != Count.JOINED
        if not is_used.all():
            is_unused = ~is_used.any(0)
            # A leftover gradient that is dense on one rank forces a full update there.
            deferrals[is_unused & (counts == Count.DENSE)] = Deferral.IMPOSSIBLE
            counts[:, is_unused] = Count.NO_GRADIENT
        return _Headers(counts, deferrals, is_active)

    def _communicate(
        self, group: dist.ProcessGroup, counts: NDArray[np.int64], gradients: Sequence[Gradient], divisor: int
    ) -> tuple[list[_Message], dict[str, Rows | Tensor]]:
        """Run the broadcasts and all-reduces. Return each rank's message, and the means of the all-reduced tables."""
        as_rows, as_dense = [], []
        for index, (table, column) in enumerate(zip(self._tables, counts.T.tolist(), strict=True)):
            if needs_all_reduce(table, column):
                as_dense.append(index)
            elif max(column) >= 0:
                as_rows.append(index)
        tables = [self._tables[index] for index in as_rows]
        messages = [_Message(tables, row) for row in counts[:, as_rows].clip(0).tolist()]
        own = messages[group.rank()]
        own.fill([gradients[index] for index in as_rows])
        aliases = []
        for rank, message in enumerate(messages):
            if message.buffer.numel():
                options = dist.BroadcastOptions()
                options.rootRank = rank
                aliases.append(message.buffer.detach())
                self._works.append(group.broadcast([aliases[-1]], options))
        means: dict[str, Rows | Tensor] = {}
        for index in as_dense:
            table = self._tables[index]
            dense = means[table.name] = table.as_dense(gradients[index]).div_(divisor)
            aliases.append(dense.detach())
            self._works.append(group.allreduce([aliases[-1]]))
        for work in self._works:
            work.wait()
        for alias in aliases:  # `_works` still references these aliases, so empty them to let the memory be freed.
            alias.set_(torch.UntypedStorage(device="cpu"))
        return messages, means

    def _count_bytes(self, message: _Message, all_reduced: Sequence[Table]) -> None:
        """Record how many bytes this rank sent, and how many plain DDP would have sent, for the report."""
        log = self._log
        plain = reduced = log.all_reduce_bytes(sum(table.dense_bytes for table in all_reduced))
        for table in message.tables:
            if table.layout is Layout.DENSE:
                plain += log.all_reduce_bytes(table.dense_bytes)
            elif table.layout is Layout.SPARSE:
                plain += log.all_gather_bytes(sum(array.nbytes for array in message.parts[table.name]))
        log.count(log.all_gather_bytes(message.buffer.numel()) + reduced, plain)

    def _mean_of_rows(self, messages: Sequence[_Message]) -> dict[str, Rows]:
        accumulator = self._accumulator
        if not messages[0].parts:
            return {}
        try:
            for message in messages:
                accumulator.apply(message.parts, accumulator.global_step, copy=False)
            merged = accumulator.take(len(messages))
        except BaseException:
            accumulator.discard()
            raise
        means = {}
        for name in messages[0].parts:
            mean = merged[name]
            assert isinstance(mean, SparseGradient)
            means[name] = Rows(mean.indices, torch.from_numpy(mean.values))
        return means


class _Message:
    """The ids and rows that one rank has for some tables, in one buffer.

    Attributes:
        tables: the tables.
        buffer: the bytes.
        parts: the ids and the rows of each table, as views of the buffer.
    """

    def __init__(self, tables: Sequence[Table], counts: Sequence[int]) -> None:
        self.tables = tables
        sizes = [
            count * size for table, count in zip(tables, counts, strict=True) for size in (ID_BYTES, table.row_bytes)
        ]
        starts = np.cumsum([0, *(size + -size % _ALIGNMENT for size in sizes)], dtype=np.int64).tolist()
        self.buffer = torch.empty(starts[-1], dtype=torch.uint8, device="cpu")
        memory = self.buffer.numpy()
        arrays = [memory[start : start + size] for start, size in zip(starts, sizes, strict=False)]
        self._padding = [
            memory[start + size : end] for start, size, end in zip(starts, sizes, starts[1:], strict=False)
        ]
        self.parts = {
            table.name: (ids.view(np.int64), rows.view(f"f{table.dtype.itemsize}").reshape(-1, table.shape[1]))
            for table, ids, rows in zip(tables, arrays[::2], arrays[1::2], strict=True)
        }

    def fill(self, gradients: Sequence[Gradient]) -> None:
        """Copy this rank's gradients into the buffer."""
        for (ids, rows), gradient in zip(self.parts.values(), gradients, strict=True):
            if isinstance(gradient, Rows):
                ids[:] = gradient.ids
                rows[:] = gradient.values.numpy(force=True)
        for padding in self._padding:  # Uninitialized memory must not be sent to other processes.
            padding.fill(0)


def _count(gradient: Gradient) -> int:
    """Return the header entry for a gradient: its number of rows, or a special `Count`."""
    if gradient is None:
        return Count.NO_GRADIENT
    return len(gradient.ids) if isinstance(gradient, Rows) else Count.DENSE


def _deferral(table: Table) -> Deferral:
    """Return whether deferring the table's updates is impossible, possible or ongoing on this rank."""
    weight = table.weight
    return weight.policy.announce_deferral(weight) if type(weight) is SparsifiedWeight else Deferral.IMPOSSIBLE


def _check_counts(table: Table, counts: Sequence[int]) -> None:
    is_keyed = table.layout is Layout.KEYED
    for rank, count in enumerate(counts):
        if count < min(Count) or (count == Count.DENSE if is_keyed else count > table.shape[0]):
            raise InvalidArgumentError(
                f"{table.name}: rank {rank} sent an invalid row count for this table, {count}; every rank must run the "
                "same collectives in the same order"
            )
