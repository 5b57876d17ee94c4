"""Finds out which of an optimizer's parameters are embedding tables, and what each table is called.

An optimizer does not know its model, so the modules are found by scanning the heap.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence, Set
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gradquorum.core.system.heap import live_instances
from gradquorum.torch import _compat
from gradquorum.torch.kernels.sizes import is_small_on_gpu
from gradquorum.torch.nn.sparsify import is_small
from gradquorum.torch.steps.arrays import is_layer_on_gpu
from gradquorum.torch.survey import EMBEDDINGS

_TALL = 8
"""A matrix with at least this ratio of rows to columns is shaped like a table."""
_CONTAINERS = nn.Module, nn.ModuleDict, nn.ModuleList, nn.ParameterDict, nn.ParameterList, nn.Sequential

Owner = tuple[nn.Module, str]
"""A module, and the name under which it holds a parameter or a submodule."""


class _Role(NamedTuple):
    """A parameter's dotted name, and whether it belongs to an embedding or to another layer such as `Linear`.

    The name is empty if no module holds the parameter.
    """

    name: str = ""
    is_embedding: bool = False
    is_in_layer: bool = False


class TableFinder:
    """Distinguishes embedding tables from other matrices, by their gradients and by the modules that hold them.

    Finding those modules requires a heap scan, which takes about 0.1 s. So the result is reused for later optimizers
    whose parameters have the same shapes, such as those of a model's copies.
    """

    def __init__(self) -> None:
        self._modules: list[weakref.ref[nn.Module]] = []
        """The modules that the last heap scan found."""
        self._roles: dict[tuple[torch.Size, ...], list[_Role]] = {}
        """Maps the shapes of an optimizer's parameters to their roles."""

    def find(self, optimizer: Optimizer, matrices: Sequence[Tensor], *, may_search: bool) -> dict[int, str | None]:
        """Decide which of the parameters in `matrices` are tables. `may_search` allows a heap scan.

        The result maps `id(matrix)` to the matrix's name if it is a table, and to None if it is not. A matrix whose
        gradient is all zeros cannot be classified yet, so it is omitted.
        """
        names: dict[int, str | None] = {}
        shares: dict[int, float] = {}
        for weight in matrices:
            if is_small_on_gpu(weight) and not _is_tall(weight) and is_layer_on_gpu(weight):
                names[id(weight)] = None  # Only the report could gain, and a look at the gradient waits for the GPU.
            elif (share := _touched_share(weight)) is not None:
                names[id(weight)] = None
                if _may_be_table(weight, share):
                    shares[id(weight)] = share
        if not shares:
            return names
        parameters = [one for group in optimizer.param_groups for one in group["params"]]
        roles = self._find_roles(parameters, shares.keys(), may_search)
        for place, weight in enumerate(parameters):
            role = None if roles is None else roles[place]
            if id(weight) in shares and _is_table(weight, shares[id(weight)], role):
                names[id(weight)] = role.name if role and role.name else f"parameter {place}"
        return names

    def _find_roles(self, parameters: list[Tensor], needed: Set[int], may_search: bool) -> list[_Role] | None:
        """Return the role of each parameter, or None if that needs a heap scan and `may_search` is false.

        `needed` holds the `id` of each possible table. No scan is necessary if all these parameters belong to modules
        that the last scan found.
        """
        shapes = tuple(torch.Size() if nn.parameter.is_lazy(one) else one.shape for one in parameters)
        owners = self._known_owners()
        if not needed <= owners.keys():
            if shapes in self._roles or not may_search:
                return self._roles.get(shapes)
            self._modules = [weakref.ref(module) for module in live_instances(nn.Module)]
            owners = self._known_owners()
        roles = self._roles[shapes] = [_role_of(one, owners) for one in parameters]
        return roles

    def _known_owners(self) -> dict[int, list[Owner]]:
        return owners_in(module for reference in self._modules if (module := reference()) is not None)


def owners_in(modules: Iterable[nn.Module]) -> dict[int, list[Owner]]:
    """Return the owners of each parameter and submodule of these modules, by its `id`."""
    owners: dict[int, list[Owner]] = {}
    for module in modules:
        for name, member in _compat.own_members(module):
            owners.setdefault(id(member), []).append((module, name))
    return owners


def _is_tall(weight: Tensor) -> bool:
    return len(weight) >= _TALL * weight.shape[1]


def _may_be_table(weight: Tensor, touched_share: float) -> bool:
    """Return whether a matrix could be a table, judging only by its shape and the fraction of nonzero gradient rows.

    A table's gradient has many all-zero rows, unless the table is regularized or tied to an output layer.
    """
    if touched_share < 0.5:
        return True
    return _is_tall(weight) and (touched_share < 1 or not is_small(weight))


def _is_table(weight: Tensor, touched_share: float, role: _Role | None) -> bool:
    if role is not None:
        return role.is_embedding or not role.is_in_layer  # A custom module's own parameter can be a table too.
    is_sparse = weight.grad is not None and weight.grad.is_sparse
    return is_sparse or (touched_share < 0.5 and _is_tall(weight))


def _role_of(weight: Tensor, owners: dict[int, list[Owner]]) -> _Role:
    modules = [module for module, _ in owners.get(id(weight), [])]
    is_embedding = any(isinstance(one, EMBEDDINGS) for one in modules)
    return _Role(path_of(weight, owners), is_embedding, any(map(_is_other_layer, modules)))


def _touched_share(weight: Tensor) -> float | None:
    """Estimate the fraction of nonzero rows in a weight's gradient. Return None if the gradient is missing or zero."""
    grad = weight.grad
    if grad is None:  # Another thread has just cleared the gradient.
        return None
    if grad.is_sparse:
        return 0.0  # A sparse layout implies few rows.
    # Reading one column is much faster, and nearly always gives the same answer.
    num_touched = int(torch.count_nonzero(grad[:, 0])) or int(torch.count_nonzero(grad.any(1)))
    return num_touched / len(grad) if num_touched else None


def _is_other_layer(module: nn.Module) -> bool:
    """Return whether a module is one of PyTorch's layers, such as `Linear`, and not an embedding or a container.

    Such a layer's gradient may have all-zero rows, but they come from dead units and do not indicate a table.
    """
    kinds = [kind for kind in type(module).__mro__ if kind.__module__.startswith("torch.nn.modules.")]
    return kinds[0] not in (*_CONTAINERS, *EMBEDDINGS)


def path_of(weight: Tensor, owners: dict[int, list[Owner]]) -> str:
    """Return a parameter's dotted path from a root module. If there are several, prefer one through an embedding."""
    path: dict[int, str] = {}
    member: object = weight
    while parents := [owner for owner in owners.get(id(member), []) if id(owner[0]) not in path]:
        member, name = min(parents, key=lambda owner: (not isinstance(owner[0], EMBEDDINGS), owner[1]))
        path[id(member)] = name
    return ".".join(reversed(path.values())).replace("_orig_mod.", "")  # `torch.compile` adds that level.
