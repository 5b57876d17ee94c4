"""PyTorch's `DistributedDataParallel` under `gradquorum run`, where it exchanges only the touched rows of tables."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.nn import parallel

from gradquorum.torch.automatic.adoption import AdoptedTables
from gradquorum.torch.ddp.wrapping import DistributedDataParallel, Wrapping
from gradquorum.torch.patches import Function
from gradquorum.torch.report import TableLog


def call(
    method: str,
    adopted: AdoptedTables,
    module: nn.Module,
    original: Function,
    ddp: parallel.DistributedDataParallel,
    /,
    *args: Any,
    **kwargs: Any,
) -> object:
    """Call the method of `Wrapping` named `method`, in place of `original`, the method of `DistributedDataParallel`."""

    def adopt(name: str, weight: Tensor) -> None:
        adopted.adopt(weight, TableLog(name))

    # All methods but `sync_final_model` create DDP's reducer. To defer a table's updates we change its tensor class,
    # and the reducer would miss the table's gradients after such a change. So the tables become plain parameters first.
    if method != "sync_final_model":
        for parameter in module.parameters():
            adopted.release(parameter)
    if isinstance(ddp, DistributedDataParallel):  # Our subclass has already gone through its own `Wrapping`.
        return original(ddp, *args, **kwargs)
    return getattr(Wrapping(adopt, adopted.release, is_explicit=False), method)(original, ddp, *args, **kwargs)
