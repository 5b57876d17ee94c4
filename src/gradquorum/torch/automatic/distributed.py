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
    """Run our version of a `DistributedDataParallel` (DDP) method.

    `original` is PyTorch's version. `method` names our version: "init", "setstate" or "sync_final_model". The class
    `Wrapping` implements all three. `adopted` tracks the tables whose tensor class we changed to defer their updates.
    """

    def adopt(name: str, weight: Tensor) -> None:
        adopted.adopt(weight, TableLog(name))

    # `init` and `setstate` create DDP's reducer. The reducer would miss a table's gradients if the table's tensor class
    # changed later. So first turn the tables back into plain parameters.
    if method != "sync_final_model":
        for parameter in module.parameters():
            adopted.release(parameter)
    if isinstance(ddp, DistributedDataParallel):  # Our subclass of DDP calls `Wrapping` itself.
        return original(ddp, *args, **kwargs)
    return getattr(Wrapping(adopt, adopted.release, is_explicit=False), method)(original, ddp, *args, **kwargs)
