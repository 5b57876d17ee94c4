"""Makes `deepcopy` safe for a model whose parameters are replaced in the copy."""

from __future__ import annotations

import contextlib
import copy
import types
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from gradquorum.core.errors import GradQuorumError, InvalidArgumentError
from gradquorum.torch import _compat


@contextlib.contextmanager
def copying(model: torch.nn.Module, memo: dict[int, Any], replaced: Mapping[str, torch.Tensor]) -> Iterator[None]:
    """Return a context manager in which to call ``copy.deepcopy(model, memo)``.

    Inside the context, `deepcopy` raises if the model holds a view of a parameter in `replaced`. On exit, closures in
    the copy are rebound from the original modules and parameters to the copied ones.
    """
    try:
        with _CopyTensors(replaced):
            yield
    except GradQuorumError:
        raise
    except (TypeError, RuntimeError, copy.Error) as error:
        raise InvalidArgumentError(
            f"model: copy.deepcopy failed with {type(error).__name__}: {error}; remove the attribute that cannot be "
            "copied, and set it on the copy afterwards"
        ) from error
    _rebind_closures(memo, {id(one) for one in (*model.modules(), *model.parameters())} & memo.keys())


def _items(holder: object) -> list[tuple[Any, object]]:
    """Return the keys and values of a dict or a list, and nothing for another object."""
    if isinstance(holder, dict):
        return list(holder.items())
    return list(enumerate(holder)) if type(holder) is list else []


def _rebind_closures(memo: dict[int, Any], parts: set[int]) -> None:
    """Point the copy's lambdas and hooks to the copy's modules and parameters. `deepcopy` does not copy closures.

    `parts` has the ``id()`` of each original module and parameter that was copied.
    """

    def rebound(cell: Any) -> Any:
        is_part = cell != types.CellType() and id(cell.cell_contents) in parts
        return types.CellType(memo[id(cell.cell_contents)]) if is_part else cell

    for holder in list(memo.values()):
        holder = vars(holder) if isinstance(holder, torch.nn.Module) else holder
        for key, old in _items(holder):
            if isinstance(old, types.FunctionType) and old.__closure__:
                cells = tuple(map(rebound, old.__closure__))
                if any(new is not cell for new, cell in zip(cells, old.__closure__, strict=True)):
                    new = types.FunctionType(old.__code__, old.__globals__, old.__name__, old.__defaults__, cells)
                    new.__kwdefaults__, new.__dict__ = old.__kwdefaults__, old.__dict__
                    holder[key] = new


class _CopyTensors(torch.overrides.TorchFunctionMode):
    """Intercepts each tensor that `deepcopy` copies, wherever the model stores it."""

    def __init__(self, replaced: Mapping[str, Any]) -> None:
        super().__init__()
        self._names = {_memory_of(one): name for name, one in replaced.items()}
        self._names.pop(0, None)

    def __torch_function__(self, function: Any, kinds: Any, args: Any = (), kwargs: Any = None) -> Any:
        if function is torch.Tensor.__deepcopy__:
            tensor = args[0]
            if (name := self._names.get(_memory_of(tensor))) is not None:
                raise InvalidArgumentError(
                    f"model: {name}: the model keeps a view of this parameter, and training would not update the view; "
                    "create the view where it is used"
                )
            # PyTorch cannot deep-copy a non-leaf tensor, such as one that a forward pass or `weight_norm` has stored.
            if not tensor.is_leaf:
                return tensor.detach().clone()
        return function(*args, **(kwargs or {}))


def _memory_of(tensor: Any) -> int:
    """Return the address of a tensor's storage, or 0."""
    with _compat.unguarded():  # A sparsified table would take this for the program's use of its address.
        return int(tensor.untyped_storage().data_ptr()) if tensor.layout is torch.strided and tensor.numel() else 0
