"""Chooses the cheapest way to average a table. It uses only the headers and no clock, so all ranks choose the same."""

from __future__ import annotations

import enum
from collections.abc import Sequence

from gradquorum.torch.ddp.tables import Layout, Table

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
    num_rows = sum(count for count in counts if count > 0)
    return num_rows * (ID_BYTES + table.row_bytes) > table.dense_bytes
