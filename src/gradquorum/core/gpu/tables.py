"""Reading and updating the rows of a table. Nothing here makes the host wait for the device.

Tables, their state, ids and gradients are contiguous. An id outside its table fails an assertion on the device.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from gradquorum.core.engine.dense_adam import AdamStep, Backlog
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.gpu import table_kernels as kernels
from gradquorum.core.gpu.launch import Argument, Constant, Kernel, num_tiles, tile_of

_TILE = 1024
"""The number of elements that a program holds at a time."""
_MAX_LANES, _MAX_COLUMNS = 128, 512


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

    def arguments(self) -> dict[str, Argument]:
        """Return the backlog under the names that the kernels give it."""
        return {"lasts": self.last, "plans": self.plans, "now": self.num_steps, "PLAN": self.plans.shape[1]}


def check_ids(ids: Tensor, num_rows: int) -> None:
    """Fail an assertion on the device if an id is outside a table."""
    n = ids.numel()
    kernels.check_ids(ids.device, (num_tiles(n, _TILE), 1), ids=ids, n=n, num_rows=num_rows, LANES=_TILE)


def current_rows(table: Sequence[Tensor], backlog: DeviceBacklog, ids: Tensor) -> Tensor:
    """Return up-to-date copies of some rows, `[*ids.shape, width]`. `table` is the weight and its two moments."""
    weight, mean, square = table
    out = weight.new_empty((*ids.shape, weight.shape[1]))
    _launch(kernels.current_rows, weight, ids, means=mean, squares=square, out=out, **backlog.arguments())
    return out


def catch_up(
    table: Sequence[Tensor],
    backlog: DeviceBacklog,
    ids: Tensor | None,
    new_last: int,
    step: AdamStep | None = None,
    gradient: Tensor | None = None,
) -> None:
    """Bring some rows up to date in place, apply a step to them if there is a gradient, and set their `last`.

    The ids ascend, and None means all rows. They may repeat only without a gradient.
    """
    _launch_adam(step, table, ids, gradients=gradient, new_last=new_last, **backlog.arguments())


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
    sources = None
    if ids is not None:
        sources = ids.new_full(table[0].shape[:1], -1, dtype=torch.int32)
        sources.index_copy_(0, ids, torch.arange(ids.numel(), dtype=torch.int32, device=ids.device))
    _launch_adam(step, table, None, gradients=gradient, sources=sources, PLAN=0)


def update_rows(
    update: RowUpdate, table: Tensor, state: Sequence[Tensor], ids: Tensor | None, gradient: Tensor
) -> None:
    """Update the rows with some distinct ids, or all rows, and their optimizer state."""
    states = dict(zip(("firsts", "seconds"), state, strict=False))
    _launch(kernels.update_rows, table, ids, gradients=gradient, RULE=update.rule, **states, **_coefficients(update))


def _launch_adam(step: AdamStep | None, table: Sequence[Tensor], ids: Tensor | None, **named: Argument) -> None:
    weight, mean, square = table
    coefficients = {} if step is None else _coefficients(step)
    _launch(kernels.adam_rows, weight, ids, means=mean, squares=square, **coefficients, **named)


def _launch(kernel: Kernel, weight: Tensor, ids: Tensor | None, /, **named: Argument | Constant) -> None:
    """Launch a kernel on the rows with some ids, or on all rows."""
    num_rows, width = weight.shape
    n = num_rows if ids is None else ids.numel()
    tile = tile_of(width, _TILE, _MAX_LANES, _MAX_COLUMNS)
    grid = num_tiles(n, tile["LANES"]), 1
    kernel(weight.device, grid, weights=weight, num_rows=num_rows, ids=ids, n=n, **named, **tile)


def _coefficients(step: AdamStep | RowUpdate) -> dict[str, float]:
    """Return a step's numbers by name. They are all floats, because an int would compile the kernel again."""
    return {name: float(value) for name, value in step._asdict().items() if name != "rule"}
