"""The tables that `enable` has sparsified, and the moments at which they must be plain again."""

from __future__ import annotations

import functools
import weakref

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gradquorum.core.system.locks import new_rlock
from gradquorum.launcher import notes
from gradquorum.torch import _compat
from gradquorum.torch.nn.sparsify import is_small
from gradquorum.torch.patches import Function, Patches
from gradquorum.torch.tensors import COVERED_DTYPES
from gradquorum.torch.weights.gradients import TableGradient
from gradquorum.torch.weights.self_check import passes_check
from gradquorum.torch.weights.sparsified import SparsifiedWeight, make_plain, make_sparsified, settle, unpatch_if_unused
from gradquorum.torch.weights.swapping import is_accumulator_kept, run_with_predecessors


class AdoptedTables:
    """Sparsifies tables, and undoes that before anything that would refuse one or keep it. The next step may redo it.

    Args:
        patches: gets the changes to PyTorch that this needs. Closing it releases all tables.
        defers: whether rows may wait.
    """

    def __init__(self, patches: Patches, defers: bool) -> None:
        self._defers = defers
        self._compilers = _compat.compilers()
        self._weights: weakref.WeakValueDictionary[int, Tensor] = weakref.WeakValueDictionary()
        self._guards: Patches | None = None
        """The patches that release tables. They go with the tables, so the compiler never meets them."""
        self._lock = new_rlock()
        """Guards both."""
        patches.callback(self._release_all)
        patches.wrap(Optimizer, "state_dict", _with_plain_state)
        run_backward = functools.partial(run_with_predecessors, getattr(torch.autograd, _compat.RUN_BACKWARD))
        patches.replace(torch.autograd, _compat.RUN_BACKWARD, torch.compiler.disable(run_backward))

    def _make_guards(self) -> Patches:
        notes.add(notes.TAKEN_OVER)  # The command must know that even if this process is killed.
        guards = Patches()
        guards.wrap(nn.Module, _compat.CONVERT_METHOD, self._convert)
        guards.precede(torch.utils, "swap_tensors", self._release_all)
        guards.precede(nn.parallel.DistributedDataParallel, "__init__", self._release_all)
        for owner, name in self._compilers:
            guards.precede(owner, name, self._release_all)
        return guards

    def adopt(self, weight: Tensor, name: str) -> str | None:
        """Sparsify a plain parameter that has a gradient. Or return why that cannot be done now."""
        if is_small(weight):
            return "it is so small that this is the quickest way"
        if type(weight) is not nn.Parameter:
            return "it is a tensor, and no nn.Parameter"
        if _compat.has_compiled():  # Compiled code may read its memory, or insist on one graph.
            return "the program uses torch.compile or a strict export"
        if not vars(weight).keys().isdisjoint(SparsifiedWeight.OWN_ATTRIBUTES):
            return f"it has an attribute {' or '.join(SparsifiedWeight.OWN_ATTRIBUTES)}, and we need these names"
        with self._lock:
            self._guards = self._guards or self._make_guards()
            return self._sparsify(weight, name)

    def _sparsify(self, weight: Tensor, name: str) -> str | None:
        if not passes_check():
            return "this PyTorch fails our check\nRun: gradquorum doctor"
        make_sparsified(weight)
        if not isinstance(weight, SparsifiedWeight):
            return "DistributedDataParallel, TorchScript, a profiler, a hook, a view or a kept graph holds it"
        weight.policy.name = name
        weight.policy.defers = self._defers
        weight.policy.is_automatic = True
        if type(weight.grad) is Tensor and not (weight.grad.requires_grad or weight.grad.is_sparse):
            weight.grad = TableGradient.around(weight.grad)  # Zeroed in place, it becomes a gradient of rows.
        self._weights[id(weight)] = weight
        return None

    def _release_all(self) -> None:
        with self._lock:
            for weight in list(self._weights.values()):
                self.release(weight)
            if self._guards is not None:
                self._guards.close()
                self._guards = None
            unpatch_if_unused()

    def release(self, weight: Tensor) -> None:
        """Make a table plain if it was adopted. If it cannot change its class now, its rows only stop waiting."""
        with self._lock:
            if type(weight) is SparsifiedWeight and weight.policy.is_automatic:
                weight.policy.defers = False
                weight.waiting.end()
                if is_accumulator_kept(weight) or not make_plain(weight):
                    return
            self._weights.pop(id(weight), None)

    def _convert(self, original: Function, module: nn.Module, /, *args: object, **kwargs: object) -> object:
        """Release the tables that `Module.to` and its like have taken beyond the kernels."""
        result = original(module, *args, **kwargs)
        with self._lock:
            weights = list(self._weights.values())
        for weight in weights:
            if not weight.is_cpu or weight.dtype not in COVERED_DTYPES:
                self.release(weight)
        return result


def _with_plain_state(original: Function, optimizer: Optimizer) -> object:
    for state in vars(optimizer).get("state", {}).values():
        if isinstance(state, dict):
            settle(state)
    return original(optimizer)
