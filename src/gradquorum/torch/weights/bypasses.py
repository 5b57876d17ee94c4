"""The ways in which PyTorch reads a tensor's memory without telling its class, and how each is closed."""

from __future__ import annotations

import functools
from collections.abc import Callable

from torch import Tensor

from gradquorum.torch import _compat
from gradquorum.torch.weights.base import replaced
from gradquorum.torch.weights.gradients import TableGradient
from gradquorum.torch.weights.waiting import Watched, use_all_tables


@functools.cache
def close_bypasses() -> object:
    """Close them until the process ends. This waits for the first table, because it imports PyTorch's compiler."""
    reason = (
        "the lookups of a table that gradquorum.torch.sparsify has changed run outside the graph; for one graph, call "
        "gradquorum.torch.unsparsify(model) first"
    )
    for kind, name in (
        (Watched, "__torch_function__"),
        (Watched, "__torch_dispatch__"),
        (TableGradient, "__torch_dispatch__"),
    ):
        setattr(kind, name, classmethod(_compat.disable_compiler(getattr(kind, name).__func__, reason)))
    for owner, name in _compat.exporters():
        setattr(owner, name, _with_current_rows(getattr(owner, name)))
    return _compat.watch_data_assignments(_before_assignment)  # The cache keeps the registration alive.


def _with_current_rows(export: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(export)
    def call(*args: object, **kwargs: object) -> object:
        if not (args and isinstance(args[0], Tensor)):  # Python cannot list all tensors of a module or a graph.
            use_all_tables("an export")
        return export(*replaced(Watched, lambda one: one.as_plain("an export"), args), **kwargs)

    return call


def _before_assignment(value: Tensor) -> None:
    """Prepare for ``other.data = value``, after which a plain tensor has the memory of `value`."""
    if isinstance(value, Watched):
        value.waiting.use_whole(value, "an assignment to .data")
    elif type(value) is TableGradient:
        value.expose_memory()
