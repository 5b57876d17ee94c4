"""Detects when a backward pass under DistributedDataParallel (DDP) has ended, so that its gradients can be averaged.

The rules match those of DDP's own reducer, the object that all-reduces the dense gradients.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Sequence

import torch
from torch import Tensor
from torch.autograd.graph import Node, get_gradient_edge
from torch.utils.hooks import RemovableHandle

from gradquorum.torch import _compat

_Hook = tuple[Node, RemovableHandle]
"""A parameter's `AccumulateGrad` node, and our hook on it. We keep the node alive: the parameter holds it weakly."""


class Readiness:
    """Runs a callback once all parameters have gradients, and all backward passes that produced them have ended.

    By then DDP's reducer has started its own collectives, so on every rank the callback's collectives come after
    DDP's.

    Args:
        tables: the embedding tables, whose gradients the callback averages. A table has a hook only while its gradient
            is expected. gradquorum turns sparse updates on and off by swapping the table's C++ tensor. A swap would
            lose the hooks on the table's `AccumulateGrad` node, so a hooked table cannot be swapped.
        others: the remaining parameters, whose gradients DDP's reducer averages.
        on_ready: the callback, a bound method. Its object is referenced weakly.
    """

    def __init__(self, tables: Sequence[Tensor], others: Sequence[Tensor], on_ready: Callable[[], None]) -> None:
        self._tables = tables
        self._num_parameters = len(tables) + len(others)
        self._on_ready = weakref.WeakMethod(on_ready)
        self._is_expecting = False
        self._may_be_unused = False
        self._ready: set[int] = set()
        self._running_passes: set[int] = set()
        self._table_hooks: list[_Hook] = []
        other_hooks = [self._hook(index, one) for index, one in enumerate(others, len(tables))]
        self.close = weakref.finalize(self, _remove, self._table_hooks, other_hooks)
        """Removes all hooks."""

    def expect_gradients(self, *, may_be_unused: bool) -> None:
        """Prepare for a backward pass. With `may_be_unused`, some parameters may get no gradient."""
        self.reset()
        if self.close.alive:
            self._table_hooks += [self._hook(index, one) for index, one in enumerate(self._tables) if one.requires_grad]
            self._may_be_unused = may_be_unused
            self._is_expecting = True

    def reset(self) -> None:
        """Stop expecting gradients."""
        self._is_expecting = False
        self._ready.clear()
        self._running_passes.clear()
        _remove(self._table_hooks)

    def missing_tables(self) -> list[int] | None:
        """Return the indices of the tables that still lack a gradient, or None if no parameter has one yet."""
        if not self._ready:
            return None
        return [index for index in range(len(self._tables)) if index not in self._ready]

    def _hook(self, index: int, parameter: Tensor) -> _Hook:
        with _compat.unguarded(), _compat.undispatched():  # Bypass `__torch_function__` and `__torch_dispatch__`.
            node = get_gradient_edge(parameter).node
        return node, node.register_hook(functools.partial(_mark_ready, weakref.ref(self), index))

    def mark_ready(self, index: int) -> None:
        """Record that a parameter has its gradient. `index` is its position in `[*tables, *others]`."""
        if not self._is_expecting:
            return
        self._ready.add(index)
        # Several backward passes can be running, because reentrant checkpointing nests them.
        if (current := _compat.backward_id()) not in self._running_passes:
            self._running_passes.add(current)
            _compat.after_backward(functools.partial(self._end_pass, current))

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _end_pass(self, ended: int) -> None:
        self._running_passes.discard(ended)
        is_complete = self._may_be_unused or len(self._ready) == self._num_parameters
        if self._is_expecting and is_complete and not self._running_passes and (on_ready := self._on_ready()):
            self.reset()
            on_ready()


@torch.compiler.disable  # type: ignore[untyped-decorator]
def _mark_ready(reference: weakref.ref[Readiness], index: int, *_: object) -> None:
    if (readiness := reference()) is not None:
        readiness.mark_ready(index)


def _remove(*hook_lists: list[_Hook]) -> None:
    for hooks in hook_lists:
        for _, handle in hooks:
            handle.remove()
        hooks.clear()
