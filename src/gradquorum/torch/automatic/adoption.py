"""The tables that `enable` has sparsified, and the moments at which they must be plain again."""

from __future__ import annotations

import weakref

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gradquorum.torch import _compat
from gradquorum.torch.nn.sparsify import is_small
from gradquorum.torch.patches import Function, Patches
from gradquorum.torch.tensors import COVERED_DTYPES
from gradquorum.torch.weights.gradients import TableGradient
from gradquorum.torch.weights.self_check import passes_check
from gradquorum.torch.weights.sparsified import SparsifiedWeight, make_plain, make_sparsified, settle, unpatch_if_unused


class AdoptedTables:
    """Sparsifies tables, and undoes that before anything that would refuse one or keep it. The next step may redo it.

    Args:
        patches: gets the changes to PyTorch that this needs. Closing it releases all tables.
        defers: whether rows may wait.
    """

    def __init__(self, patches: Patches, defers: bool) -> None:
        self._defers = defers
        self._weights: weakref.WeakValueDictionary[int, Tensor] = weakref.WeakValueDictionary()
        patches.callback(unpatch_if_unused)
        patches.callback(self._release_all)
        patches.wrap(Optimizer, "state_dict", _with_plain_state)
        patches.wrap(nn.Module, _compat.CONVERT_METHOD, self._convert)
        patches.precede(torch.utils, "swap_tensors", self._release_all)
        patches.precede(nn.parallel.DistributedDataParallel, "__init__", self._release_all)
        for owner, name in _compat.compilers():
            patches.precede(owner, name, self._release_all)

    def adopt(self, weight: Tensor, name: str) -> str | None:
        """Sparsify a plain parameter that has a gradient. Or return why that cannot be done now."""
        if is_small(weight):
            return "it is so small that this is the quickest way"
        if type(weight) is not nn.Parameter:
            return "it is a tensor, and no nn.Parameter"
        if _compat.has_compiled():  # Compiled code may read its memory, or insist on one graph.
            return "the program uses torch.compile or a strict export"
        if not passes_check():
            return "this PyTorch fails our check\nRun: gradquorum doctor"
        if not make_sparsified(weight):
            return "DistributedDataParallel, TorchScript, a view or a kept graph holds it"
        assert isinstance(weight, SparsifiedWeight)
        weight.policy.name = name
        weight.policy.defers = self._defers
        weight.policy.is_automatic = True
        if type(weight.grad) is Tensor and not (weight.grad.requires_grad or weight.grad.is_sparse):
            weight.grad = TableGradient.around(weight.grad)  # Zeroed in place, it becomes a gradient of rows.
        self._weights[id(weight)] = weight
        return None

    def _release_all(self) -> None:
        for weight in list(self._weights.values()):
            self._release(weight)

    def _release(self, weight: Tensor) -> None:
        self._weights.pop(id(weight), None)
        if type(weight) is SparsifiedWeight and weight.policy.is_automatic:
            make_plain(weight)

    def _convert(self, original: Function, module: nn.Module, /, *args: object, **kwargs: object) -> object:
        """Release the tables that `Module.to` and its like have taken beyond the kernels."""
        result = original(module, *args, **kwargs)
        for weight in list(self._weights.values()):
            if not weight.is_cpu or weight.dtype not in COVERED_DTYPES:
                self._release(weight)
        return result


def _with_plain_state(original: Function, optimizer: Optimizer) -> object:
    for state in vars(optimizer).get("state", {}).values():
        if isinstance(state, dict):
            settle(state)
    return original(optimizer)
