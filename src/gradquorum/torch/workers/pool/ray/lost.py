"""Prevents the placeholder for a lost table from being saved over a good checkpoint.

If a shard dies, the tables are lost. Closing the pool then leaves a placeholder in the model: a table full of NaN, or
an empty keyed table. A table that was created on ``meta`` may return there, and then has no rows to save either.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gradquorum.core.errors import InvalidArgumentError, UnavailableError
from gradquorum.torch.weights.keyed.weight import KeyedWeight
from gradquorum.torch.weights.state_dicts import SaveGuard
from gradquorum.torch.workers.pool.ray.weight import RayTable

_CHECKPOINT = "_gradquorum_checkpoint"


def guard_module(name: str, module: nn.Module) -> None:
    """Make an embedding's `state_dict` raise for as long as its table is still the placeholder."""
    placeholder = None
    if isinstance(module.weight, KeyedWeight):
        placeholder = module.weight.own.table

    def is_lost() -> bool:
        weight = module.weight
        if isinstance(weight, KeyedWeight):
            return weight.own.table is placeholder and not weight.num_rows()
        return isinstance(weight, Tensor) and not isinstance(weight, RayTable) and _is_all_nan(weight)

    module.register_state_dict_pre_hook(SaveGuard(is_lost, functools.partial(_lost_error, f"model: {name}")))


def guard_optimizer(name: str, optimizer: Optimizer, weight: Tensor) -> None:
    """Make an optimizer's `state_dict` raise until the optimizer's state for the lost table `weight` is replaced.

    Do nothing if the optimizer has no state for `weight`.
    """
    if placeholder := optimizer.state.get(weight):
        # Replacing the state removes this flag. The flag is a tensor, because PyTorch's optimizers expect tensors.
        placeholder["is_lost"] = torch.tensor(True)

        def is_lost() -> bool:
            return "is_lost" in optimizer.state.get(weight, {})

        optimizer.register_state_dict_pre_hook(SaveGuard(is_lost, functools.partial(_lost_error, f"optimizer: {name}")))


def _is_all_nan(weight: Tensor) -> bool:
    return not weight.is_meta and bool(weight[:1].isnan().any() and weight.isnan().all())


def _lost_error(what: str) -> UnavailableError:
    return UnavailableError(
        f"{what}: cannot be saved, because its values were lost when a shard of the pool died. Keep your last "
        "checkpoint, and load it with load_state_dict or gq.torch.load_checkpoint"
    )


def guard_released(name: str, module: nn.Module, folder: str | None) -> None:
    """Make an embedding's `state_dict` raise while its table is on ``meta``. `folder` has the table's checkpoint."""
    where = "the pool did not train it" if folder is None else f"the rows are in the checkpoint {folder!r}"
    error = functools.partial(
        InvalidArgumentError,
        f"model: {name}: expected a table with rows, got one on the meta device, because its pool has closed; "
        f"{where}. Call state_dict inside `with pool.gathered():`, or load a checkpoint into a new model or pool",
    )
    module.register_state_dict_pre_hook(_MetaGuard(module, error))
    vars(module)[_CHECKPOINT] = folder


def checkpoint_of(module: nn.Module) -> str | None:
    """Return the folder in which a closed pool has left the rows of an embedding on ``meta``, or None."""
    folder: str | None = vars(module).get(_CHECKPOINT)
    return folder


def unloaded_error(operation: str, name: str, folder: str) -> InvalidArgumentError:
    """Return the error for using a new table, although an earlier pool has saved its rows."""
    return InvalidArgumentError(
        f"{operation}: expected {name!r} to have the rows that its last pool left in the checkpoint {folder!r}, got a "
        "new table. First call gq.torch.load_checkpoint in this pool. To start over, create a new model. Nothing has "
        "changed"
    )


class _MetaGuard(SaveGuard):
    """Guards a module while its table is on ``meta``. A deep copy of the module gets its own guard."""

    def __init__(self, module: nn.Module, error: Callable[[], Exception]) -> None:
        super().__init__(lambda: isinstance(one := module.weight, Tensor) and one.is_meta, error)
        self._module = module

    def __deepcopy__(self, memo: dict[int, object]) -> _MetaGuard:
        return _MetaGuard(copy.deepcopy(self._module, memo), self._error)
