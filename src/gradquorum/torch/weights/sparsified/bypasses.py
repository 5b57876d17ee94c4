"""Patches for the PyTorch functions that read tensor memory without `__torch_function__` or `__torch_dispatch__`.

Unpatched, these functions would see out-of-date rows, or a `TableGradient` without its dense values.
"""

from __future__ import annotations

import functools

import torch
from torch import Tensor
from torch.nn import Parameter

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.patches import SWAP_TENSORS, TO_DLPACK, Function, Patches
from gradquorum.torch.weights.base import replaced
from gradquorum.torch.weights.gradients import TableGradient
from gradquorum.torch.weights.partial import PartialTensor
from gradquorum.torch.weights.placeholders.table import AbstractTableWeight
from gradquorum.torch.weights.row_operations import AbstractRowGradient
from gradquorum.torch.weights.sparsified.compiling import precede_exports, watch_compiler
from gradquorum.torch.weights.sparsified.deferred import use_all_tables
from gradquorum.torch.weights.sparsified.kept import unwatch_kept_tensors
from gradquorum.torch.weights.sparsified.watched import Watched, as_plain, flush_for_full_access, flushed_memory

_WITHOUT_MEMORY = AbstractTableWeight, AbstractRowGradient, PartialTensor

_patches: Patches | None = None


def patch_bypasses() -> None:
    """Install the patches, once.

    Call this only when a table is about to be sparsified, because it triggers the slow import of PyTorch's compiler.
    """
    global _patches
    if _patches is not None:
        return
    _exclude_from_compiler()
    with Patches() as patches:
        watch_compiler(patches)
        for owner, name in _compat.exporters():
            patches.wrap(owner, name, _export)
        for owner, name in _compat.script_compilers():
            patches.precede(owner, name, unwatch_kept_tensors)
        precede_exports(patches, unwatch_kept_tensors)
        patches.intercept(TO_DLPACK, torch.compiler.disable(_export, reason="to_dlpack reads the memory of a tensor"))
        patches.rebind(SWAP_TENSORS)  # See `swap_untracked`.
        patches.wrap(Parameter, "__new__", _make_parameter)
        patches.callback(_compat.watch_data_assignments(_before_assignment))
        _compat.FOREACH_TYPES.append(TableGradient)
        patches.callback(_compat.FOREACH_TYPES.remove, TableGradient)
        _patches = patches.pop_all()


def unpatch_bypasses() -> None:
    """Remove the patches."""
    global _patches
    if _patches is not None:
        _patches.close()
        _patches = None


@functools.cache
def _exclude_from_compiler() -> None:
    """Exclude the `__torch_function__` and `__torch_dispatch__` of our subclasses from `torch.compile`."""
    reason = "a strict export or aot_compile needs plain tables; call gradquorum.torch.unsparsify(model) first"
    for kind, name in (
        (Watched, "__torch_function__"),
        (Watched, "__torch_dispatch__"),
        (TableGradient, "__torch_dispatch__"),
    ):
        setattr(kind, name, classmethod(torch.compiler.disable(getattr(kind, name).__func__, reason=reason)))


def _export(original: Function, /, *args: object, **kwargs: object) -> object:
    """Call an exporter such as `to_dlpack`, with plain, up-to-date tensors in place of our subclasses."""
    # Some exporters take a TorchScript module or graph, which may use any table. So bring all tables up to date.
    if not (args and isinstance(args[0], Tensor)):
        use_all_tables("an export")
    args = replaced(Watched, lambda one: as_plain(one, "an export"), args)
    return original(*replaced(TableGradient, TableGradient.dense, args), **kwargs)


def _make_parameter(original: Function, kind: type, data: object = None, requires_grad: bool = True) -> object:
    """Make `Parameter(data)` return a plain parameter if `data` is `Watched`. PyTorch would keep the subclass."""
    if isinstance(data, Watched):
        data = flushed_memory(data, "Parameter")
    return original(kind, data, requires_grad)


def _before_assignment(other: Tensor, value: Tensor) -> None:
    """Prepare for ``other.data = value``, after which a plain tensor shares the memory of `value`."""
    if isinstance(value, Watched):
        flush_for_full_access(value, "an assignment to .data")
    elif type(value) is TableGradient:
        value.expose_memory()
    elif isinstance(value, _WITHOUT_MEMORY) and not isinstance(other, _WITHOUT_MEMORY) and value.numel():
        raise InvalidArgumentError(
            f"an assignment to .data: expected a tensor with values, got {value!r}. Nothing has changed. A sharded "
            "table and its optimizer state have values inside `with ddp.gathered(optimizer):`"
        )
