"""Adopts and releases embedding tables."""

from __future__ import annotations

import copy
import functools
import weakref

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gradquorum.core.system.locks import new_rlock
from gradquorum.launcher import notes
from gradquorum.torch import _compat
from gradquorum.torch.kernels.choice import kernels_for
from gradquorum.torch.kernels.sizes import is_small_on_gpu
from gradquorum.torch.patches import SWAP_TENSORS, Function, Patches
from gradquorum.torch.report import IS_HELD, TableLog
from gradquorum.torch.weights.gradients import TableGradient
from gradquorum.torch.weights.sparsified.bypasses import patch_bypasses
from gradquorum.torch.weights.sparsified.compiling import needs_plain_tables, precede_exports
from gradquorum.torch.weights.sparsified.moments import state_to_save
from gradquorum.torch.weights.sparsified.self_check import passes_check
from gradquorum.torch.weights.sparsified.watched import Attributes
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight, make_plain, make_sparsified, unpatch_if_unused
from gradquorum.torch.weights.state_dicts import swap_untracked
from gradquorum.torch.weights.swapping import is_accumulator_kept, run_with_predecessors

IS_PRECOMPILED = "the program has compiled code that needs plain tables, as from aot_compile or compiled autograd"


class AdoptedTables:
    """Sparsifies tables, and releases them before an operation that does not support them, such as an export.

    The next optimizer step may sparsify a released table again.

    Args:
        patches: the monkey patches that `enable` applies to PyTorch. Undoing them also releases all tables.
        defers: whether updates may be deferred.
    """

    def __init__(self, patches: Patches, defers: bool) -> None:
        self._defers = defers
        self._weights: weakref.WeakValueDictionary[int, Tensor] = weakref.WeakValueDictionary()
        self._release_patches: Patches | None = None
        """The patches that release tables. We remove the patches before an export, so that they are never traced."""
        self._lock = new_rlock()
        """Guards all fields."""
        self._lasting: Patches | None = None
        """The patches for saving optimizer state and for backward passes. They stay until `enable` is undone."""
        patches.callback(self._close)
        _instances.add(self)

    def _close(self) -> None:
        if self._lasting is not None:
            self._lasting.close()
        self._release_all()
        for weight in list(self._weights.values()):
            if type(weight) is SparsifiedWeight:
                weight.policy.has_outlived_enable = True

    def patch_pytorch(self) -> None:
        """Install the `_lasting` patches.

        This is separate from `adopt`, because tables that the user passed to `sparsify` need these patches too.
        """
        if self._lasting is None:
            with self._lock:
                self._lasting = self._lasting or _make_permanent_patches()

    def _make_release_patches(self) -> Patches:
        # Tell `gradquorum run` now that a table was sparsified, in case this process dies before its exit report.
        notes.add(notes.TAKEN_OVER)
        if passes_check():
            patch_bypasses()  # These patches wrap the compilers too. They are removed last, so they must come first.
        patches = Patches()
        patches.wrap(nn.Module, _compat.CONVERT_METHOD, _convert)
        patches.intercept(SWAP_TENSORS, self._swap)
        for owner, name in _compat.script_compilers():
            patches.precede(owner, name, self._release_all)
        precede_exports(patches, self._release_all)
        return patches

    def adopt(self, weight: Tensor, log: TableLog) -> str | None:
        """Sparsify a plain parameter that has a gradient, or return why that is not possible now."""
        if type(weight) is not nn.Parameter:
            return "it is a tensor, not an nn.Parameter"
        if needs_plain_tables():
            return IS_PRECOMPILED
        if taken := vars(weight).keys() & Attributes.__slots__:
            return f"it has an attribute {min(taken)}, and we need that name"
        with self._lock:
            self.patch_pytorch()
            self._release_patches = self._release_patches or self._make_release_patches()
            return self._sparsify(weight, log)

    def _sparsify(self, weight: Tensor, log: TableLog) -> str | None:
        if not passes_check():
            return "this PyTorch fails our check\nRun: gradquorum doctor"
        make_sparsified(weight)
        if not isinstance(weight, SparsifiedWeight):
            return IS_HELD
        weight.policy.log = log
        weight.policy.defers = self._defers
        weight.policy.release_if_idle = self._try_release
        if type(weight.grad) is Tensor and not (weight.grad.requires_grad or weight.grad.is_sparse):
            # Wrap the dense gradient, so that `zero_grad(set_to_none=False)` makes it sparse.
            weight.grad = TableGradient.around(weight.grad)
        self._weights[id(weight)] = weight
        return None

    def _release_all(self) -> None:
        with self._lock:
            for weight in list(self._weights.values()):
                self.release(weight)
            if self._release_patches is not None:
                self._release_patches.close()
                self._release_patches = None
            unpatch_if_unused()

    def release(self, weight: Tensor) -> None:
        """Make an adopted table a plain parameter. If that is not possible now, only stop deferring its updates."""
        with self._lock:
            if type(weight) is not SparsifiedWeight or not weight.policy.is_automatic:
                self._weights.pop(id(weight), None)
                return
            weight.policy.defers = False
            weight.deferred.flush()
            self._try_release(weight)

    def pause(self, weight: SparsifiedWeight, *, is_dense: bool) -> None:
        """Release a table that gains nothing from being sparsified.

        If the ranks of `DistributedDataParallel` send each other the table's touched rows, release it only when its
        gradient is dense. Even then, keep it sparsified if the ranks have agreed that the next update is sparse.
        """
        if weight.deferred.is_compiled:
            return
        # `pinned_by` holds the DDP reducers that send the rows. `lockstep` records the agreement on a sparse update.
        if not weight.policy.pinned_by or (is_dense and weight.deferred.lockstep is None):
            self.release(weight)

    def _try_release(self, weight: SparsifiedWeight) -> None:
        """Make a table a plain parameter, if possible."""
        # Taking `_lock` here could deadlock, because the caller may hold the table's own lock.
        # If the program holds the weight's `AccumulateGrad` node, `make_plain` would lose that node's hooks.
        if not is_accumulator_kept(weight) and make_plain(weight):
            self._weights.pop(id(weight), None)

    def _swap(self, original: Function, /, *args: object, **kwargs: object) -> object:
        if not torch.compiler.is_compiling():
            self._release_all()
        return swap_untracked(original, *args, **kwargs)

    def release_unsupported(self) -> None:
        """Release the tables that our kernels no longer support."""
        with self._lock:
            weights = list(self._weights.values())
        for weight in weights:
            if is_small_on_gpu(weight) or kernels_for(weight) is None:
                self.release(weight)


_instances = weakref.WeakSet[AdoptedTables]()


def _convert(original: Function, module: nn.Module, /, *args: object, **kwargs: object) -> object:
    """Run a conversion such as `Module.to`. Dynamo could not trace this patch if it were a method."""
    result = original(module, *args, **kwargs)
    if not torch.compiler.is_compiling():
        for adopted in list(_instances):
            adopted.release_unsupported()
    return result


def _make_permanent_patches() -> Patches:
    patches = Patches()
    for method in "state_dict", "__getstate__":
        patches.wrap(Optimizer, method, _with_plain_state)
    run_backward = functools.partial(run_with_predecessors, getattr(torch.autograd, _compat.RUN_BACKWARD))
    patches.replace(torch.autograd, _compat.RUN_BACKWARD, torch.compiler.disable(run_backward))
    return patches


def _with_plain_state(original: Function, optimizer: Optimizer) -> object:
    """Call an optimizer's `state_dict` or `__getstate__`, and return its result with plain tensors.

    Deferred updates are applied first, so that Adam's moments are up to date.
    """
    states = [item for item in list(vars(optimizer).get("state", {}).items()) if isinstance(item[1], dict)]
    saved = {id(state): other for parameter, state in states if (other := state_to_save(parameter, state)) is not state}
    result = original(optimizer)
    if saved and isinstance(result, dict) and isinstance(result.get("state"), dict):
        result["state"] = copy.copy(result["state"])
        result["state"].update({key: saved.get(id(state), state) for key, state in result["state"].items()})
    return result
