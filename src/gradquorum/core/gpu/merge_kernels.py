"""The kernels of `merge.py`, in the order in which they run.

A *source* numbers a row in the concatenation of all blocks. A *position* numbers it after the stable sort by id, and
`order` maps positions to sources. A *segment* is the rows of one id in one block, which have adjacent positions. A
segment of several rows is a *repeat*, and its sum is a *partial*.
"""

from __future__ import annotations

from typing import NamedTuple

import triton
import triton.language as tl

from gradquorum.core.gpu.arithmetic import divide, narrow, negative_zeros, widen
from gradquorum.core.gpu.launch import Kernel

MAX_IN_ORDER = tl.constexpr(32)
"""A longer repeat is *long*, and is summed as a tree. In order, one frequent id would keep the whole GPU waiting."""
TILE = tl.constexpr(1024)
"""The number of ids that a program handles at a time."""
MAX_SPANS = tl.constexpr(1024)
"""The most programs that share the positions. Each has one span of them."""

# The fields of a block's entry in the table, all int64. The addresses are those that source 0 would have.
ENTRY = tl.constexpr(7)
_IDS, _ROWS, _COUNTS, _FIRST, _END, _ROW_BYTES, _WEIGHT = map(tl.constexpr, range(ENTRY.value))


class _Workspace(NamedTuple):
    """The int64 arrays of a merge. They share one allocation, which costs the host as much as a small kernel runs."""

    ids: tl.tensor  # For each distinct id: the id.
    first_segments: tl.tensor  # For each distinct id, and one more: its first segment.
    starts: tl.tensor  # For each segment, and one more: its first position.
    rows: tl.tensor  # For each segment: the address of its row, or -1 minus the number of its partial.
    blocks: tl.tensor  # For each segment: its block.
    counts: tl.tensor  # For each segment: the number of gradients in it.
    repeats: tl.tensor  # For each partial, the long ones first: its segment.
    tallies: tl.tensor  # For each span: its numbers of ids, segments, long repeats and short repeats.
    table: tl.tensor  # For each block: its entry.


def workspace_size(n: int, num_blocks: int) -> int:
    """Return the number of elements in the workspace for `n` rows."""
    return int(7 * (n + 1) + 4 * MAX_SPANS.value + num_blocks * ENTRY.value)


@triton.jit
def _workspace(memory: tl.tensor, n: tl.tensor) -> _Workspace:
    size = n + 1
    return _Workspace(
        memory,
        memory + size,
        memory + 2 * size,
        memory + 3 * size,
        memory + 4 * size,
        memory + 5 * size,
        memory + 6 * size,
        memory + 7 * size,
        memory + 7 * size + 4 * MAX_SPANS,
    )


@Kernel
def gather_keys(
    mailbox: tl.tensor, memory: tl.tensor, keys: tl.tensor, n: tl.tensor, lowest: tl.tensor, highest: tl.tensor
) -> None:
    """Copy the table from the mailbox, and concatenate the blocks' ids. An id out of range becomes -1."""
    work = _workspace(memory, n)
    entry = tl.program_id(0).to(tl.int64) * ENTRY
    if tl.program_id(1) == 0:
        fields = tl.arange(0, 8)
        tl.store(work.table + entry + fields, tl.load(mailbox + entry + fields, fields < ENTRY), fields < ENTRY)
    ids = tl.load(mailbox + entry + _IDS).to(tl.pointer_type(tl.int64))
    first, end = tl.load(mailbox + entry + _FIRST), tl.load(mailbox + entry + _END)
    for start in range(first + tl.program_id(1) * TILE, end, tl.num_programs(1) * TILE):
        source = start + tl.arange(0, TILE).to(tl.int64)
        key = tl.load(ids + source, source < end)
        key = tl.where((key >= lowest) & (key <= highest), key, -1)
        tl.store(keys + source, key.to(keys.dtype.element_ty), source < end)


@triton.jit
def _classify(
    keys: tl.tensor,
    order: tl.tensor,
    table: tl.tensor,
    position: tl.tensor,
    n: tl.tensor,
    num_blocks: tl.tensor,
    lowest: tl.tensor,
) -> tuple[tl.tensor, ...]:
    """Return each position's id, source and block, and whether an id, a segment, a long or a short repeat starts."""
    key = tl.load(keys + position, position < n, 0)
    source = tl.load(order + position, position < n, 0)
    is_kept = (position < n) & (key >= lowest)

    block = tl.zeros_like(source)
    num_candidates = num_blocks
    while num_candidates > 1:
        half = num_candidates // 2
        block = tl.where(tl.load(table + (block + half) * ENTRY + _FIRST) <= source, block + half, block)
        num_candidates -= half
    first, end = tl.load(table + block * ENTRY + _FIRST), tl.load(table + block * ENTRY + _END)

    follows = _has_key(keys, position - 1, n, key)
    is_segment = is_kept & ~(follows & (tl.load(order + position - 1, follows, 0) >= first))
    is_repeat = is_segment & _has_key(keys, position + 1, n, key)
    is_repeat &= tl.load(order + position + 1, is_repeat, 0) < end
    is_long = is_repeat & _has_key(keys, position + MAX_IN_ORDER, n, key)
    is_long &= tl.load(order + position + MAX_IN_ORDER, is_long, 0) < end
    return key, source, block, is_kept & ~follows, is_segment, is_long, is_repeat & ~is_long


@triton.jit
def _has_key(keys: tl.tensor, position: tl.tensor, n: tl.tensor, key: tl.tensor) -> tl.tensor:
    exists = (position >= 0) & (position < n)
    return exists & (tl.load(keys + position, exists, 0) == key)


@Kernel
def count_segments(
    keys: tl.tensor,
    order: tl.tensor,
    memory: tl.tensor,
    n: tl.tensor,
    num_blocks: tl.tensor,
    lowest: tl.tensor,
    span: tl.tensor,
) -> None:
    """Write the tallies of each span."""
    work = _workspace(memory, n)
    first = tl.program_id(0) * span
    num_ids, num_segments, num_long, num_short = 0, 0, 0, 0
    for start in range(first, first + span, TILE):
        position = start + tl.arange(0, TILE).to(tl.int64)
        _, _, _, is_id, is_segment, is_long, is_short = _classify(
            keys, order, work.table, position, n, num_blocks, lowest
        )
        num_ids += tl.sum(is_id.to(tl.int32))
        num_segments += tl.sum(is_segment.to(tl.int32))
        num_long += tl.sum(is_long.to(tl.int32))
        num_short += tl.sum(is_short.to(tl.int32))
    own = work.tallies + tl.program_id(0)
    tl.store(own, num_ids)
    tl.store(own + MAX_SPANS, num_segments)
    tl.store(own + 2 * MAX_SPANS, num_long)
    tl.store(own + 3 * MAX_SPANS, num_short)


@triton.jit
def _sum_tallies(tallies: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Return the sum over the spans before this program's, and over all."""
    spans = tl.arange(0, MAX_SPANS)
    each = tl.load(tallies + spans, spans < tl.num_programs(0), 0).to(tl.int32)
    return tl.sum(tl.where(spans < tl.program_id(0), each, 0)), tl.sum(each)


@triton.jit
def _number(flags: tl.tensor, first: tl.tensor) -> tuple[tl.tensor, tl.tensor]:
    """Number the set flags from `first` on. Also return the next number."""
    ones = flags.to(tl.int32)
    return first + tl.cumsum(ones, 0) - 1, first + tl.sum(ones)


@Kernel
def index_segments(
    keys: tl.tensor,
    order: tl.tensor,
    memory: tl.tensor,
    n: tl.tensor,
    num_blocks: tl.tensor,
    lowest: tl.tensor,
    span: tl.tensor,
    mailbox: tl.tensor,
) -> None:
    """Fill the rest of the workspace. Tell the host the numbers of distinct ids, long repeats and short repeats."""
    work = _workspace(memory, n)
    next_id, num_ids = _sum_tallies(work.tallies)
    next_segment, num_segments = _sum_tallies(work.tallies + MAX_SPANS)
    next_long, num_long = _sum_tallies(work.tallies + 2 * MAX_SPANS)
    next_short, num_short = _sum_tallies(work.tallies + 3 * MAX_SPANS)
    if tl.program_id(0) == 0:
        tl.store(work.first_segments + num_ids, num_segments)
        tl.store(work.starts + num_segments, n)
        tl.store(mailbox, num_ids)
        tl.store(mailbox + 1, num_long)
        tl.store(mailbox + 2, num_short)

    first = tl.program_id(0) * span
    for start in range(first, first + span, TILE):
        position = start + tl.arange(0, TILE).to(tl.int64)
        key, source, block, is_id, is_segment, is_long, is_short = _classify(
            keys, order, work.table, position, n, num_blocks, lowest
        )
        slot, next_id = _number(is_id, next_id)
        segment, next_segment = _number(is_segment, next_segment)
        long, next_long = _number(is_long, next_long)
        short, next_short = _number(is_short, next_short)
        partial = tl.where(is_long, long, num_long + short)
        tl.store(work.ids + slot, key, is_id)
        tl.store(work.first_segments + slot, segment, is_id)
        tl.store(work.repeats + partial, segment, is_long | is_short)

        entry = work.table + block * ENTRY
        address = tl.load(entry + _ROWS) + source * tl.load(entry + _ROW_BYTES)
        own_counts = tl.load(entry + _COUNTS)
        count = tl.load(own_counts.to(tl.pointer_type(tl.int64)) + source, is_segment & (own_counts != 0), 1)
        tl.store(work.starts + segment, position, is_segment)
        tl.store(work.rows + segment, tl.where(is_long | is_short, -1 - partial, address), is_segment)
        tl.store(work.blocks + segment, block, is_segment)
        tl.store(work.counts + segment, count, is_segment)


@triton.jit
def _load_rows(
    address: tl.tensor,
    is_wanted: tl.tensor,
    column: tl.tensor,
    DTYPE: tl.constexpr,
    WIDE: tl.constexpr,
    WIDTH: tl.constexpr,
    ALIGNMENT: tl.constexpr,
) -> tl.tensor:
    """Return some columns of the rows at some addresses. An unwanted row has any values."""
    row = tl.multiple_of(address.to(tl.pointer_type(DTYPE)), ALIGNMENT)
    return widen(tl.load(row[:, None] + column[None, :], is_wanted[:, None] & (column < WIDTH)[None, :]), WIDE)


@Kernel
def sum_repeats(
    order: tl.tensor,
    memory: tl.tensor,
    n: tl.tensor,
    partials: tl.tensor,
    num_long: tl.tensor,
    num_partials: tl.tensor,
    DTYPE: tl.constexpr,
    WIDTH: tl.constexpr,
    ALIGNMENT: tl.constexpr,
    LANES: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Write the partials. For its columns, a program sums one long repeat, or a short one in each lane.

    The tree of a long repeat depends only on its length. So a gradient has the same sums in any log.
    """
    work = _workspace(memory, n)
    WIDE: tl.constexpr = partials.dtype.element_ty
    ROW_BYTES: tl.constexpr = WIDTH * DTYPE.primitive_bitwidth // 8
    NUM_PIECES: tl.constexpr = max((WIDTH + COLUMNS - 1) // COLUMNS, 1)
    task = tl.program_id(0).to(tl.int64) // NUM_PIECES
    column = tl.program_id(0).to(tl.int64) % NUM_PIECES * COLUMNS + tl.arange(0, COLUMNS)
    lane = tl.arange(0, LANES)

    is_long = task < num_long
    partial = tl.where(is_long, task, num_long + (task - num_long) * LANES + lane)
    exists = partial < num_partials
    segment = tl.load(work.repeats + partial, exists, 0)
    origin = tl.load(work.table + tl.load(work.blocks + segment) * ENTRY + _ROWS)
    position = tl.load(work.starts + segment) + tl.where(is_long, lane, 0)
    end = tl.load(work.starts + segment + 1, exists, 0)
    stride = tl.where(is_long, LANES, 1)

    total = negative_zeros((LANES, COLUMNS), WIDE)
    source = tl.load(order + position, position < end, 0)
    for _step in range(0, tl.max(end - position), stride):
        goes_on = position < end
        row = _load_rows(origin + source * ROW_BYTES, goes_on, column, DTYPE, WIDE, WIDTH, ALIGNMENT)
        position += stride
        source = tl.load(order + position, position < end, 0)
        total = tl.where(goes_on[:, None], total + row, total)

    if is_long:
        tl.store(partials + task * WIDTH + column, tl.sum(total, 0), column < WIDTH)
    else:
        where = partials + partial[:, None] * WIDTH + column[None, :]
        tl.store(where, total, exists[:, None] & (column < WIDTH)[None, :])


@Kernel
def sum_segments(
    memory: tl.tensor,
    n: tl.tensor,
    partials: tl.tensor,
    out_ids: tl.tensor,
    out_rows: tl.tensor,
    out_counts: tl.tensor,
    num_ids: tl.tensor,
    divisor: tl.tensor,
    IS_WEIGHTED: tl.constexpr,
    DTYPE: tl.constexpr,
    WIDTH: tl.constexpr,
    ALIGNMENT: tl.constexpr,
    LANES: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Sum each id's segments in order, one id in each lane. Divide by `divisor`, or by the count if that is -1."""
    work = _workspace(memory, n)
    WIDE: tl.constexpr = partials.dtype.element_ty
    WIDE_BYTES: tl.constexpr = WIDTH * WIDE.primitive_bitwidth // 8
    NUM_PIECES: tl.constexpr = max((WIDTH + COLUMNS - 1) // COLUMNS, 1)
    slot = tl.program_id(0).to(tl.int64) // NUM_PIECES * LANES + tl.arange(0, LANES)
    piece = tl.program_id(0).to(tl.int64) % NUM_PIECES
    column = piece * COLUMNS + tl.arange(0, COLUMNS)

    exists = slot < num_ids
    segment = tl.load(work.first_segments + slot, exists, 0)
    end = tl.load(work.first_segments + slot + 1, exists, 0)
    total = negative_zeros((LANES, COLUMNS), WIDE)
    count = tl.zeros_like(slot)
    address = tl.load(work.rows + segment, exists, 0)
    for _step in range(0, tl.max(end - segment)):
        goes_on = segment < end
        is_partial = address < 0
        address = tl.where(is_partial, partials.to(tl.int64) + (-1 - address) * WIDE_BYTES, address)
        if IS_WEIGHTED or DTYPE != WIDE:
            entry = work.table + tl.load(work.blocks + segment, goes_on, 0) * ENTRY
        if DTYPE == WIDE:
            row = _load_rows(address, goes_on, column, WIDE, WIDE, WIDTH, ALIGNMENT)
        else:
            is_wide = is_partial | (tl.load(entry + _ROW_BYTES) == WIDE_BYTES)
            summed = _load_rows(address, goes_on & is_wide, column, WIDE, WIDE, WIDTH, ALIGNMENT)
            given = _load_rows(address, goes_on & ~is_wide, column, DTYPE, WIDE, WIDTH, ALIGNMENT)
            row = tl.where(is_wide[:, None], summed, given)
        if IS_WEIGHTED:
            row *= tl.load(entry + _WEIGHT).to(tl.float64, bitcast=True).to(WIDE)[:, None]
        count += tl.load(work.counts + segment, goes_on, 0)
        segment += 1
        address = tl.load(work.rows + segment, segment < end, 0)
        total = tl.where(goes_on[:, None], total + row, total)

    if divisor != 1:
        total = divide(total, tl.where(divisor == -1, count.to(WIDE), divisor.to(WIDE))[:, None])
    where = out_rows + slot[:, None] * WIDTH + column[None, :]
    tl.store(where, narrow(total, out_rows.dtype.element_ty), exists[:, None] & (column < WIDTH)[None, :])
    if piece == 0:
        tl.store(out_ids + slot, tl.load(work.ids + slot, exists), exists)
        tl.store(out_counts + slot, count, exists)
