"""The kernels that pass once over a gradient: its copy into a block, and the sum of dense blocks.

Their sizes come as `num_units * UNIT`. That tells the compiler whether it may move several elements at a time.
"""

from __future__ import annotations

import triton.language as tl

from gradquorum.core.gpu import sketches
from gradquorum.core.gpu.arithmetic import divide, narrow, widen
from gradquorum.core.gpu.launch import Kernel

IDS_TILE = tl.constexpr(256)
VALUES_TILE = tl.constexpr(2048)

# The bytes of the report that `copy_gradient` writes. Three flags come before the cells of a sketch.
HAS_BAD_ID, HAS_NONFINITE, HAS_LARGE, CELLS = map(tl.constexpr, (0, 1, 2, 8))


@Kernel
def copy_gradient(
    mailbox: tl.tensor,
    ids: tl.tensor,
    new_ids: tl.tensor,
    num_ids: tl.tensor,
    lowest: tl.tensor,
    highest: tl.tensor,
    min_level: tl.tensor,
    values: tl.tensor,
    new_values: tl.tensor,
    num_units: tl.tensor,
    large: tl.tensor,
    UNIT: tl.constexpr,
) -> None:
    """Copy and check a gradient, and report to a zeroed mailbox.

    A dense gradient has no `ids`, and a borrowed one no `new_values`. The values are checked only if `large` is given.
    """
    report = mailbox.to(tl.pointer_type(tl.uint8))
    program = tl.program_id(0).to(tl.int64)
    if ids is not None:
        if program * IDS_TILE < num_ids:
            row = program * IDS_TILE + tl.arange(0, IDS_TILE)
            key = tl.load(ids + row, row < num_ids, 0).to(tl.int64)
            tl.store(new_ids + row, key, row < num_ids)
            sketches.mark(report + CELLS, key, row < num_ids, min_level)
            if tl.max(((row < num_ids) & ((key < lowest) | (key > highest))).to(tl.int32)) > 0:
                tl.store(report + HAS_BAD_ID, 1)

    element = program * VALUES_TILE + tl.arange(0, VALUES_TILE)
    exists = element < num_units * UNIT
    value = tl.load(values + element, exists)
    if new_values is not None:
        if new_values.dtype != values.dtype:
            value = narrow(widen(value, tl.float64), new_values.dtype.element_ty)
        tl.store(new_values + element, value, exists)
    if large is not None:
        size = tl.abs(widen(value, tl.float64 if value.dtype == tl.float64 else tl.float32))
        is_finite = (size < float("inf")).to(tl.int32)
        is_small = (size < large.to(size.dtype)).to(tl.int32)
        worst = tl.min(tl.where(exists, is_finite + is_small, 2))
        if worst < 2:
            tl.store(report + tl.where(worst == 0, HAS_NONFINITE, HAS_LARGE), 1)


@Kernel
def add_dense(
    first: tl.tensor,
    first_weight: tl.tensor,
    second: tl.tensor,
    second_weight: tl.tensor,
    out: tl.tensor,
    num_units: tl.tensor,
    divisor: tl.tensor,
    WIDE: tl.constexpr,
    UNIT: tl.constexpr,
) -> None:
    """Write the weighted sum of one or two arrays, divided by `divisor`. `out` may be `first`."""
    element = tl.program_id(0).to(tl.int64) * VALUES_TILE + tl.arange(0, VALUES_TILE)
    exists = element < num_units * UNIT
    total = widen(tl.load(first + element, exists), WIDE) * first_weight.to(WIDE)
    if second is not None:
        total += widen(tl.load(second + element, exists), WIDE) * second_weight.to(WIDE)
    if divisor != 1:
        total = divide(total, divisor.to(WIDE))
    tl.store(out + element, narrow(total, out.dtype.element_ty), exists)


def in_units(size: int) -> dict[str, int]:
    """Return the kernels' arguments for a number of elements."""
    unit = 1 if size % 8 else 8
    return {"num_units": size // unit, "UNIT": unit}
