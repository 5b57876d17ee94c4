"""Prevents the placeholder for a lost table from being saved over a good checkpoint.

If a shard dies, the tables are lost. Closing the pool then leaves a placeholder in the model: a table full of NaN, or
an empty keyed table.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator
from contextvars import ContextVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gradquorum.core.errors import UnavailableError
from gradquorum.torch.weights.keyed import KeyedWeight
from gradquorum.torch.weights.ray import RayTable

_is_metadata_only = ContextVar("is_metadata_only", default=False)


@contextlib.contextmanager
def metadata_only() -> Iterator[None]:
    """Temporarily allow `state_dict` on a lost table, for callers that need only its keys and shapes."""
    token = _is_metadata_only.set(True)
    try:
        yield
    finally:
        _is_metadata_only.reset(token)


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

    module.register_state_dict_pre_hook(_Guard(f"model: {name}", is_lost))


def guard_optimizer(name: str, optimizer: Optimizer, weight: Tensor) -> None:
    """Make an optimizer's `state_dict` raise until the optimizer's state for the lost table `weight` is replaced.

    Do nothing if the optimizer has no state for `weight`.
    """
    if placeholder := optimizer.state.get(weight):
        # Replacing the state removes this flag. The flag is a tensor, because PyTorch's optimizers expect tensors.
        placeholder["is_lost"] = torch.tensor(True)

        def is_lost() -> bool:
            return "is_lost" in optimizer.state.get(weight, {})

        optimizer.register_state_dict_pre_hook(_Guard(f"optimizer: {name}", is_lost))


def _is_all_nan(weight: Tensor) -> bool:
    return not weight.is_meta and bool(weight[:1].isnan().any() and weight.isnan().all())


class _Guard:
    """A `state_dict` pre-hook that raises while a table is lost. It also stops pickling and copying of the module."""

    def __init__(self, what: str, is_lost: Callable[[], bool]) -> None:
        self._what = what
        self._is_lost = is_lost

    def __call__(self, *_: object) -> None:
        if not _is_metadata_only.get() and self._is_lost():
            raise UnavailableError(
                f"{self._what}: cannot be saved, because its values were lost when a shard of the pool died. Keep "
                "your last checkpoint, and load it with load_state_dict or gq.torch.load_checkpoint"
            )

    def __reduce__(self) -> tuple[object, ...]:
        self()
        # In the copy, this hook becomes `partial(slice)`: a harmless callable that unpickles without gradquorum.
        return functools.partial, (slice,)
