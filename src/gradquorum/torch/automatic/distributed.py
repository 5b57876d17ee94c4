"""PyTorch's `DistributedDataParallel` under `gradquorum run`, where it exchanges only the touched rows of tables."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.nn import parallel

from gradquorum.torch import _compat
from gradquorum.torch.automatic.adoption import AdoptedTables
from gradquorum.torch.ddp.wrapping import DistributedDataParallel, Wrapping
from gradquorum.torch.patches import Function
from gradquorum.torch.report import TableLog, ledger
from gradquorum.torch.survey import survey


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

    `original` is DDP's `__init__`, `__setstate__` or `_sync_final_model`. `method` names its replacement in the class
    `Wrapping`: "init", "setstate" or "sync_final_model". `module` is the model that `ddp` wraps.

    `adopted` tracks the tables that ``gradquorum run`` has sparsified. Adopting a table changes its weight to a tensor
    subclass, and releasing the table makes the weight a plain parameter again.
    """

    def adopt(name: str, weight: Tensor) -> None:
        adopted.adopt(weight, TableLog(name))

    # `init` and `setstate` create DDP's reducer, and a table that it has hooked cannot be released, not even for an
    # export. So release all tables first. `Wrapping` can adopt them again once it has replaced the reducer with ours.
    if method != "sync_final_model":
        for parameter in module.parameters():
            adopted.release(parameter)
        _record_matrices(module)
    if isinstance(ddp, DistributedDataParallel):  # Our subclass of DDP already goes through `Wrapping`.
        return original(ddp, *args, **kwargs)
    return getattr(Wrapping(adopt, adopted.release, is_explicit=False), method)(original, ddp, *args, **kwargs)


def _record_matrices(module: nn.Module) -> None:
    """Tell the report which matrices DDP replicates, because the optimizer's step may find tables among them."""
    ignored = set(getattr(module, _compat.DDP_IGNORED, ()))
    for usage in survey(module):
        if usage.name not in ignored and not nn.parameter.is_lazy(usage.weight) and usage.weight.ndim == 2:
            # A table that is tied to an output layer has a dense gradient, so `sparsify` would not help.
            is_tied = any(isinstance(owner, nn.Linear) for owner, _ in usage.owners)
            ledger.add_replicated(usage.weight, is_bare=not usage.is_table and not is_tied)
