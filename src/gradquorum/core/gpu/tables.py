"""Reading and updating the rows of a table. Nothing here makes the host wait for the device.

Tables, their state, ids and gradients are contiguous. An id outside its table fails an assertion on the device.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence

import torch
from torch import Tensor

from gradquorum.core.engine.dense_adam import AdamStep, Backlog
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.gpu import table_kernels as kernels
from gradquorum.core.gpu.launch import Constant, Grid, num_tiles

_TILE = 1024
"""The number of elements that a program holds at a time."""
_MAX_COLUMNS, _MAX_LANES = 512, 128
_NO_STEP = AdamStep(0.0, 0.0, 0.0, 0.0)


class DeviceBacklog:
    """The part of a `Backlog` that the kernels read.

    Attributes:
        last: for each row, how many of the steps have been applied, int32 `[rows]`.
        plans: the plans in the table's dtype, `[capacity, plan_width]`. Only the first `num_steps` are valid.
        num_steps: the number of steps since all rows were up to date.
    """

    def __init__(self, weight: Tensor, plans_shape: tuple[int, ...]) -> None:
        self.last = weight.new_zeros(len(weight), dtype=torch.int32)
        self.plans = weight.new_empty(plans_shape)
        self.num_steps = 0


def check_ids(ids: Tensor, num_rows: int) -> None:
    """Fail an assertion on the device if an id is outside a table."""
    n = ids.numel()
    kernels.check_ids(ids.device, (num_tiles(n, _TILE), 1), ids, n, num_rows, LANES=_TILE)


def current_rows(table: Sequence[Tensor], backlog: DeviceBacklog, ids: Tensor) -> Tensor:
    """Return up-to-date copies of some rows, `[*ids.shape, width]`. `table` is the weight and its two moments."""
    weight, n = table[0], ids.numel()
    num_rows, width = weight.shape
    out = weight.new_empty((*ids.shape, width))
    grid, constants = _tiling(n, width)
    arguments = backlog.last, backlog.plans, backlog.num_steps, num_rows, ids, n, out
    kernels.current_rows(weight.device, grid, *table, *arguments, PLAN=backlog.plans.shape[1], **constants)
    return out


def catch_up(
    table: Sequence[Tensor],
    backlog: DeviceBacklog,
    ids: Tensor | None,
    new_last: int,
    step: AdamStep = _NO_STEP,
    gradient: Tensor | None = None,
) -> None:
    """Bring some rows up to date in place, apply a step to them if there is a gradient, and set their `last`.

    The ids ascend, and None means all rows. They may repeat only without a gradient.
    """
    num_rows, width = table[0].shape
    n = num_rows if ids is None else ids.numel()
    grid, constants = _tiling(n, width)
    arguments = *table, backlog.last, backlog.plans, backlog.num_steps, num_rows, ids, n, new_last, gradient, None
    kernels.adam_rows(table[0].device, grid, *arguments, *map(float, step), PLAN=backlog.plans.shape[1], **constants)


def defer(
    step: AdamStep, table: Sequence[Tensor], backlog: DeviceBacklog, planned: Backlog, ids: Tensor, gradient: Tensor
) -> None:
    """Apply a step to some rows, and defer it for the others. The host has already added it to `planned`."""
    num_steps = planned.num_steps
    plans = torch.from_numpy(planned.plans[:num_steps].astype(f"f{gradient.itemsize}"))
    catch_up(table, backlog, ids, num_steps, step, gradient)
    # CUDA has read pageable memory when this call returns.
    backlog.plans[:num_steps].copy_(plans, non_blocking=True)
    backlog.num_steps = num_steps


def step_adam(step: AdamStep, table: Sequence[Tensor], ids: Tensor | None, gradient: Tensor) -> None:
    """Apply an Adam step to all rows, which are up to date. If there are `ids`, the other rows have a zero gradient."""
    weight, sources = table[0], None
    num_rows, width = weight.shape
    if ids is not None:
        sources = weight.new_full((num_rows,), -1, dtype=torch.int32)
        sources.index_copy_(0, ids, torch.arange(ids.numel(), dtype=torch.int32, device=ids.device))
    grid, constants = _tiling(num_rows, width)
    arguments = *table, None, None, 0, num_rows, None, num_rows, 0, gradient, sources
    kernels.adam_rows(weight.device, grid, *arguments, *map(float, step), PLAN=0, **constants)


def update_rows(
    update: RowUpdate, table: Tensor, state: Sequence[Tensor], ids: Tensor | None, gradient: Tensor
) -> None:
    """Update the rows with some distinct ids, or all rows, and their optimizer state."""
    num_rows, width = table.shape
    n = num_rows if ids is None else ids.numel()
    first, second, *_ = *state, None, None
    grid, constants = _tiling(n, width)
    arguments = table, first, second, num_rows, ids, n, gradient, *map(float, update[1:])
    kernels.update_rows(table.device, grid, *arguments, RULE=update.rule, **constants)


def _tiling(n: int, width: int) -> tuple[Grid, dict[str, Constant]]:
    """Return the grid and the constants of a kernel that processes `n` rows."""
    lanes, constants = _tile(width)
    return (num_tiles(n, lanes), 1), constants


@functools.cache
def _tile(width: int) -> tuple[int, dict[str, Constant]]:
    columns = min(1 << (width - 1).bit_length(), _MAX_COLUMNS)
    lanes = min(_TILE // columns, _MAX_LANES)
    return lanes, {"WIDTH": width, "LANES": lanes, "COLUMNS": columns}
