"""A rank's gradient rows in one buffer. Tables of the same width are averaged as one, so that each costs little."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import Floats
from gradquorum.core.engine.partition import aligned
from gradquorum.core.engine.records import ReducerSpec
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.ddp.costs import ID_BYTES
from gradquorum.torch.ddp.tables import Layout, Table
from gradquorum.torch.weights.row_operations import Rows

Ints = NDArray[np.int64]


class Stack:
    """Tables whose rows are numbered consecutively. A keyed table uses all ids, so it is alone in its stack.

    Attributes:
        indices: the places of the tables among all tables.
    """

    def __init__(self, all_tables: Sequence[Table], indices: list[int]) -> None:
        self.indices = indices
        self.tables = [all_tables[index] for index in indices]
        first = self.tables[0]
        self.name = first.name
        self._starts = np.cumsum([0, *(table.shape[0] for table in self.tables)], dtype=np.int64)
        self._sizes = np.diff(self._starts).view(np.uint64)
        dtype = np.dtype(f"f{first.dtype.itemsize}")
        self._reducer = get_engine().sparse_reducer(ReducerSpec(dtype, dtype, "MEAN_BY_COUNT", torch.get_num_threads()))

    def mean_of(self, messages: Sequence[Message]) -> list[Rows]:
        """Return each table's mean. The rows are summed in the order of the messages, and are not copied first."""
        blocks = []
        for message in messages:
            ids, rows = message.parts[self.name]
            blocks.append(self._reducer.block(self._shifted(ids, message.counts[self.indices]), rows, zero_copy=True))
        ids, rows, _ = self._reducer.merge(blocks, tuple(self.tables[0].shape[1:]), len(blocks))
        return self._split(ids, rows)

    def _shifted(self, ids: Ints, counts: Ints) -> Ints:
        """Return the ids within the stack, given so many ids of each table."""
        if self.tables[0].layout is Layout.KEYED:
            return ids
        is_outside = ids.view(np.uint64) >= self._sizes.repeat(counts)
        if is_outside.any():
            place = is_outside.argmax()
            table = self.tables[counts.cumsum().searchsorted(place, "right")]
            raise InvalidArgumentError(
                f"{table.name}: expected ids below {table.shape[0]}, but a rank sent {ids[place]}"
            )
        return ids + self._starts[:-1].repeat(counts)

    def _split(self, ids: Ints, rows: Floats) -> list[Rows]:
        """Return the rows of each table, with its own ids."""
        if len(self.tables) == 1:
            return [Rows(torch.from_numpy(ids), torch.from_numpy(rows))]
        bounds = ids.searchsorted(self._starts)
        ids = ids - self._starts[:-1].repeat(bounds[1:] - bounds[:-1])
        pairs = itertools.pairwise(bounds.tolist())
        return [Rows(*map(torch.from_numpy, (ids[start:end], rows[start:end]))) for start, end in pairs]


def stacks_of(tables: Sequence[Table]) -> list[Stack]:
    """Group tables by their width and dtype."""
    groups: dict[object, list[int]] = {}
    for index, table in enumerate(tables):
        key = index if table.layout is Layout.KEYED else (table.shape[1], table.dtype)
        groups.setdefault(key, []).append(index)
    return [Stack(tables, indices) for indices in groups.values()]


class Message:
    """The ids and rows that one rank has.

    Attributes:
        counts: the number of rows of each table.
        buffer: the bytes.
        parts: the ids and the rows of each stack, as views of the buffer.
    """

    def __init__(self, stacks: Sequence[Stack], counts: Ints) -> None:
        self._stacks, self.counts = stacks, counts
        sizes: list[int] = []
        for stack in stacks:
            count = sum(counts[stack.indices].tolist())
            sizes += count * ID_BYTES, count * stack.tables[0].row_bytes
        starts = [0, *itertools.accumulate(map(aligned, sizes))]
        self.buffer = torch.empty(starts[-1], dtype=torch.uint8, device="cpu")
        memory = self.buffer.numpy()
        arrays = []
        for size, (start, end) in zip(sizes, itertools.pairwise(starts), strict=True):
            arrays.append(memory[start : start + size])
            memory[start + size : end] = 0  # Uninitialized memory must not be sent to other processes.
        self.parts: dict[str, tuple[Ints, Floats]] = {}
        for stack, ids, rows in zip(stacks, arrays[::2], arrays[1::2], strict=True):
            table = stack.tables[0]
            self.parts[stack.name] = (
                ids.view(np.int64),
                rows.view(f"f{table.dtype.itemsize}").reshape(-1, table.shape[1]),
            )

    def fill(self, gradients: Sequence[Rows | Tensor | None]) -> None:
        """Copy this rank's gradients into the buffer."""
        for stack, (ids, rows) in zip(self._stacks, self.parts.values(), strict=True):
            sent = [one for index in stack.indices if self.counts[index] and isinstance(one := gradients[index], Rows)]
            if sent:
                np.concatenate([one.ids.numpy() for one in sent], out=ids)
                np.concatenate([one.values.numpy(force=True) for one in sent], out=rows)
