"""Finding the tables among an optimizer's parameters, and their names. An optimizer does not know its model."""

from __future__ import annotations

import gc
import itertools
import weakref
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from gradquorum.torch import _compat
from gradquorum.torch.modules import EMBEDDINGS

_TALL = 16
"""A matrix with a full gradient may be a penalized embedding. We look if it is so many times as tall as it is wide."""
_CONTAINERS = nn.Module, nn.ModuleDict, nn.ModuleList, nn.ParameterDict, nn.ParameterList, nn.Sequential

Owner = tuple[nn.Module, str]
"""A module, and the name under which it has a parameter or another module."""

_found_modules: list[weakref.ref[nn.Module]] = []
"""The result of the last search, for programs that make many optimizers for one model."""


def find_tables(matrices: Sequence[Tensor]) -> dict[int, str | None]:
    """Judge parameters that have a gradient. Return by `id` the name of each table, and None for each other one.

    A table is the weight of embeddings alone, or a parameter of the user's own whose gradient is mostly rows of zeros.
    A gradient without any other row tells nothing, and its parameter is left out.
    """
    names: dict[int, str | None] = {}
    modules = _Modules()
    for weight in matrices:
        num_touched = _count_touched(weight)
        if not num_touched:
            continue
        names[id(weight)] = None
        is_mostly_zeros = num_touched < len(weight) / 2
        if is_mostly_zeros or len(weight) >= _TALL * weight.shape[1]:
            owners = [module for module, _ in modules.find_owners(weight)]
            is_embedding = any(isinstance(one, EMBEDDINGS) for one in owners)
            is_in_layer = any(map(_is_other_layer, owners))
            signs = is_embedding, is_mostly_zeros
            if all(signs) if is_in_layer else any(signs):
                names[id(weight)] = modules.name_of(weight)
    return names


def _count_touched(weight: Tensor) -> int:
    grad = weight.grad
    if grad is None:  # Another thread has just taken it.
        return 0
    if grad.is_sparse:
        return 1  # Its layout says that it has few rows.
    if torch.count_nonzero(grad) > grad.numel() / 2:  # This is far quicker than going by rows.
        return len(grad)
    return int(torch.count_nonzero(torch.linalg.vector_norm(grad.detach(), 1, dim=1)))


def _is_other_layer(module: nn.Module) -> bool:
    """Tell whether it is a layer such as `Linear`, in whose gradient dead units leave rows of zeros too."""
    kinds = [kind for kind in type(module).__mro__ if kind.__module__.startswith("torch.nn.modules.")]
    return kinds[0] not in (*_CONTAINERS, *EMBEDDINGS)


class _Modules:
    """All modules of the process. The search for them takes about 0.1 s, so it waits until it must."""

    def __init__(self) -> None:
        self._owners: dict[int, list[Owner]] = {}
        self._has_searched = False

    def find_owners(self, weight: Tensor) -> list[Owner]:
        """Return the modules that have a parameter. Search only if none of the known ones has it."""
        self._owners = self._owners or _known_owners()
        if id(weight) not in self._owners and not self._has_searched:
            self._has_searched = True
            _found_modules[:] = map(weakref.ref, _all_modules())
            self._owners = _known_owners()
        return self._owners.get(id(weight), [])

    def name_of(self, weight: Tensor) -> str:
        """Return the path to a parameter from an outermost module."""
        path: dict[int, str] = {}
        member: object = weight
        while owners := [owner for owner in self._owners.get(id(member), []) if id(owner[0]) not in path]:
            member, name = min(owners, key=lambda owner: owner[1])
            path[id(member)] = name
        return ".".join(reversed(path.values()))


def _known_owners() -> dict[int, list[Owner]]:
    owners: dict[int, list[Owner]] = {}
    for reference in _found_modules.copy():
        if (module := reference()) is not None:
            for name, member in _compat.own_members(module):
                owners.setdefault(id(member), []).append((module, name))
    return owners


def _all_modules() -> list[nn.Module]:
    objects: list[Any] = []
    fill = map(objects.extend, map(gc.get_objects, [None]))
    pick = itertools.compress(objects, map(nn.Module.__subclasscheck__, map(type, objects)))
    # The list holds itself, so it would keep every graph and gradient alive until the next collection.
    empty = map(list.clear, [objects])
    # No Python code runs while all objects are listed. Otherwise a thread that is building a tuple could fail.
    found = list(itertools.chain(fill, pick, empty))
    return [module for module in found if module is not None]
