"""Summing rows by id: one stable sort of the ids, and then each row is read once.

The sums are those of `core/engine/interface.py`, bit for bit, unless one block has an id more than 32 times. That id's
rows in that block are summed as a fixed tree.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from typing import NamedTuple

import torch

from gradquorum.core.gpu import ALL_ROWS, ANY_ID
from gradquorum.core.gpu import merge_kernels as kernels
from gradquorum.core.gpu.launch import ALIGNMENT, Argument, Constant, num_tiles, tile_of
from gradquorum.core.gpu.streams import acquire_mailbox, current_stream

BY_COUNT = -1.0
"""The divisor that stands for each id's count."""

_MAX_INT32, _MAX_INT64 = 2**31 - 1, 2**63 - 1
_ENTRY = struct.Struct("6qd")
_TILE, _MAX_SPANS = kernels.TILE.value, kernels.MAX_SPANS.value
_GATHERING_PROGRAMS = 512
_REPEATS_TILE = 4096, 256, 32
_SEGMENTS_TILE = 2048, 256, 256
"""The elements that a program of `sum_segments` holds, and the most lanes and columns among them."""


class Rows(NamedTuple):
    """One block of a merge, which is not empty. Its tensors are contiguous, and its rows are aligned."""

    ids: torch.Tensor
    """int64 `[n]`, in any order."""
    rows: torch.Tensor
    """`[n, *row]`, in the gradients' dtype. If the ids are unique, they may have the accumulate dtype instead."""
    counts: torch.Tensor | None = None
    """For a sum of gradients, how many of them had each id: int64 `[n]`. The ids are then unique."""
    weight: float = 1.0
    """The factor of the rows in a weighted merge. It is applied after the repeats are summed."""


class Merge:
    """The sum of some blocks, in two stages. The caller waits for the current stream between them."""

    def __init__(self, blocks: Sequence[Rows], row_shape: tuple[int, ...], num_rows: int) -> None:
        """Sort the blocks' ids. Those outside a table of `num_rows` rows are dropped."""
        self._blocks = blocks  # The workspace has only their addresses.
        self._device = device = blocks[0].ids.device
        self._row_shape = row_shape
        self._width = math.prod(row_shape)
        table, n, longest = self._table()
        if n > _MAX_INT32:
            raise MemoryError(f"a GPU sorts at most {_MAX_INT32} ids at once, got {n}")
        memory = torch.empty(kernels.workspace_size(n, len(blocks)), dtype=torch.int64, device=device)
        work: dict[str, Argument] = {"memory": memory, "n": n}
        self._work = work
        # The time of a radix sort is proportional to the width of its keys.
        keys = torch.empty(n, dtype=torch.int32 if 0 <= num_rows <= _MAX_INT32 else torch.int64, device=device)

        lowest, highest = id_range(num_rows)
        self._mailbox = mailbox = acquire_mailbox(device, len(table) // 8)
        mailbox.bytes.data[: len(table)] = table
        grid = len(blocks), min(num_tiles(longest, _TILE), num_tiles(_GATHERING_PROGRAMS, len(blocks)))
        kernels.gather_keys(device, grid, mailbox=mailbox.tensor, keys=keys, lowest=lowest, highest=highest, **work)
        keys, self._order = keys.sort(stable=True)
        span = num_tiles(n, _TILE * _MAX_SPANS) * _TILE
        grid = num_tiles(n, span), 1
        spans = {"keys": keys, "order": self._order, "num_blocks": len(blocks), "lowest": lowest, "span": span}
        kernels.count_segments(device, grid, **spans, **work)
        kernels.index_segments(device, grid, mailbox=mailbox.tensor, **spans, **work)

    def _table(self) -> tuple[bytes, int, int]:
        """Return the kernels' table of the blocks, the number of all rows, and that of the longest block."""
        entries, first, longest = [], 0, 0
        for ids, rows, counts, weight in self._blocks:
            length, row_bytes = ids.numel(), self._width * rows.itemsize
            ids_at, rows_at = ids.data_ptr() - 8 * first, rows.data_ptr() - row_bytes * first
            counts_at = 0 if counts is None else counts.data_ptr() - 8 * first
            entries.append(_ENTRY.pack(ids_at, rows_at, counts_at, first, first + length, row_bytes, weight))
            first, longest = first + length, max(longest, length)
        return b"".join(entries), first, longest

    def sums(
        self,
        dtype: torch.dtype,
        accumulate: torch.dtype,
        result: torch.dtype,
        divisor: float = 1.0,
        is_weighted: bool = False,
    ) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
        """Return the ascending distinct ids, their sums and their counts. Call this only once.

        Args:
            dtype: the gradients' dtype.
            accumulate: the dtype in which to sum.
            result: the dtype to which each quotient is rounded.
            divisor: what the sums are divided by, or `BY_COUNT`.
            is_weighted: whether the blocks' weights apply.
        """
        num_ids, num_long, num_short = self._mailbox.array[:3].tolist()
        self._mailbox.release()
        device, width, num_partials = self._device, self._width, num_long + num_short
        partials = torch.empty(num_partials * width, dtype=accumulate, device=device)
        shared: dict[str, Argument | Constant] = {"partials": partials, "DTYPE": dtype, **self._work}
        shared["ALIGNMENT"] = math.gcd(width * dtype.itemsize, ALIGNMENT)

        tile = tile_of(width, *_REPEATS_TILE)
        grid = (num_long + num_tiles(num_short, tile["LANES"])) * _num_pieces(tile), 1
        kernels.sum_repeats(
            device, grid, order=self._order, num_long=num_long, num_partials=num_partials, **shared, **tile
        )

        ids = torch.empty(num_ids, dtype=torch.int64, device=device)
        rows, counts = torch.empty((num_ids, *self._row_shape), dtype=result, device=device), torch.empty_like(ids)
        tile = tile_of(width, *_SEGMENTS_TILE)
        grid = num_tiles(num_ids, tile["LANES"]) * _num_pieces(tile), 1
        out: dict[str, Argument] = {"out_ids": ids, "out_rows": rows, "out_counts": counts, "num_ids": num_ids}
        kernels.sum_segments(device, grid, divisor=divisor, IS_WEIGHTED=is_weighted, **out, **shared, **tile)
        return ids, rows, counts


def _num_pieces(tile: dict[str, int]) -> int:
    """Return the number of tiles across a row. An empty row has one, because its id and count are written too."""
    return max(num_tiles(tile["WIDTH"], tile["COLUMNS"]), 1)


def id_range(num_rows: int) -> tuple[int, int]:
    """Return the lowest and the highest id of a table."""
    return (-_MAX_INT64 - 1, _MAX_INT64) if num_rows == ANY_ID else (0, num_rows - 1)


def aligned(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's values in contiguous, aligned memory. Copy them only if necessary."""
    if tensor.is_contiguous() and not tensor.data_ptr() % ALIGNMENT and not tensor.is_neg():
        return tensor
    return tensor.clone(memory_format=torch.contiguous_format)


def sum_rows(ids: torch.Tensor, rows: torch.Tensor, num_rows: int = ALL_ROWS) -> tuple[torch.Tensor, torch.Tensor]:
    """Sum the rows of each id. The host waits once, for the number of distinct ids.

    Args:
        ids: integers `[n]`. A negative id is dropped with its row, and so is an id of `num_rows` or more.
        rows: float32 or float64 `[n, *row]`, on the same device, with any strides.
        num_rows: the table's number of rows. Below 2**31, the sort takes half the time.

    Returns:
        New tensors: the distinct ids in ascending order, int64 `[r]`, and their sums, `[r, *row]`.
    """
    if not ids.numel():
        return ids.new_empty(0, dtype=torch.int64), rows.new_empty(rows.shape)
    merge = Merge([Rows(ids.long().contiguous(), aligned(rows))], rows.shape[1:], num_rows)
    current_stream(ids.device).wait()
    return merge.sums(rows.dtype, rows.dtype, rows.dtype)[:2]
