"""Chooses the cheapest way to average a table. It uses only the headers and no clock, so all ranks choose the same."""

from __future__ import annotations

import enum
import math
from collections.abc import Sequence

from gradquorum.torch.ddp.tables import Layout, Table
from gradquorum.torch.nn import sparsify

ID_BYTES = 8


class Count(enum.IntEnum):
    """The special values that a header can have instead of a number of rows."""

    NO_GRADIENT = -1
    DENSE = -2
    JOINED = -3
    """The rank has run out of inputs, inside DDP's `join` context."""


def needs_all_reduce(table: Table, counts: Sequence[int]) -> bool:
    """Return whether the gradient is dense on some rank, or an all-reduce is cheaper than sending rows."""
    if Count.DENSE in counts:
        return True
    # If the program expects a sparse `.grad`, it needs the touched ids, which an all-reduce would lose.
    if table.layout is not Layout.DENSE:
        return False
    # Up to twice the table's size, rows are fewer bytes. But each rank holds all messages and their mean at once, and
    # must merge them. Beyond the table's size, that takes more memory and time than DDP's gradient and bucket.
    return _num_rows(counts) * (ID_BYTES + table.row_bytes) > table.dense_bytes


def why_plain_ddp_is_faster(tables: Sequence[Table], counts_by_table: Sequence[Sequence[int]]) -> str | None:
    """Return why the exchange saves less than its two additional collectives cost, or None."""
    # Gloo's sparse all-reduce is faster for few ids, but can corrupt the heap. Gloo's threads assign the name of each
    # finished collective to one `std::string` without a lock, and "_ALLREDUCE_SPARSE" is too long to be stored inline.
    if any(table.layout is not Layout.DENSE for table in tables):
        return None
    if sum(math.prod(table.shape) for table in tables) > 4 * sparsify.SMALL_TABLE:
        return None
    pairs = zip(tables, counts_by_table, strict=True)
    if all(Count.DENSE in counts or 2 * _num_rows(counts) > table.shape[0] for table, counts in pairs):
        return "it is faster for small tables if a step touches most of their rows"
    return None


def _num_rows(counts: Sequence[int]) -> int:
    return sum(count for count in counts if count > 0)
