"""The operators with which a compiled graph looks up the rows of a sparsified table, and returns their gradient.

A graph's gradients are dense, so the table itself cannot be its input. The graph gets a *link* instead: a scalar whose
value identifies the table, and which depends on the weight. In the backward pass, the graph sets each lookup's gradient
aside. The link's own backward pass then hands their sum to autograd, so hooks and `autograd.grad` work as usual.
"""

from __future__ import annotations

import functools
import operator
import weakref
from collections.abc import Callable
from typing import Protocol

import torch
from torch import Tensor

from gradquorum.torch import _compat
from gradquorum.torch.kernels.choice import kernels_on
from gradquorum.torch.tensors import not_compiled
from gradquorum.torch.weights.sparsified.row_lookups import Lookup
from gradquorum.torch.weights.sparsified.watched import Watched

_Options = tuple[int | None, bool, int]
"""A lookup's `padding_idx`, whether its gradient is sparse, and its number, which is 0 only for a lone lookup."""


class _Gradients(list[Tensor]):
    """The gradients that one backward pass has set aside for a table. Unlike a list, it can have weak references."""


class _Table:
    """A table that a running graph, or the autograd graph of its results, may use."""

    def __init__(self, weight: Tensor) -> None:
        self.weight = weight
        self.shape = weight.shape
        self._gradients = weakref.WeakValueDictionary[int, _Gradients]()

    def gradients(self) -> _Gradients:
        """Return the list of the running backward pass. The pass owns it, so it is freed even if the pass raises."""
        gradients = self._gradients.setdefault(_compat.backward_id(), new := _Gradients())
        if gradients is new:
            _compat.after_backward(gradients.clear)
        return gradients


_tables = weakref.WeakValueDictionary[int, _Table]()
"""The tables by the `id` of their weights. Activation checkpointing makes a second link, which must equal the first."""


class _Context(Protocol):
    """The attributes that we use of autograd's contexts."""

    table: _Table
    options: _Options
    saved_tensors: tuple[Tensor, ...]

    def save_for_backward(self, *tensors: Tensor) -> None: ...


class _Link(torch.autograd.Function):
    @staticmethod
    def forward(ctx: _Context, weight: Tensor, table: _Table) -> Tensor:
        ctx.table = table
        return torch.scalar_tensor(id(weight), dtype=torch.float64, device="cpu")

    @staticmethod
    @not_compiled
    def backward(ctx: _Context, _: Tensor) -> tuple[Tensor | None, None]:
        gradients = ctx.table.gradients()
        taken = [gradients.pop(0) for _ in range(len(gradients))]  # A GPU's thread may be appending more.
        return functools.reduce(operator.add, taken) if taken else None, None


_record_link: Callable[[Tensor, _Table], Tensor] = super(torch.autograd.Function, _Link).apply
"""`_Link.apply` without its slow setup for `torch.func`, whose transforms get no links."""


def link_to(weight: Tensor) -> tuple[Tensor, object]:
    """Return a link to a table, and an object to keep for as long as a graph runs with that link."""
    table = _tables.get(id(weight)) or _tables.setdefault(id(weight), _Table(weight))
    with _compat.unguarded(), torch.set_grad_enabled(True):  # The graph may enable gradients itself.
        return _record_link(weight, table), table


def _read_rows(link: Tensor, ids: Tensor, width: int, dtype: torch.dtype) -> Tensor:
    weight = _tables[int(link)].weight
    if not isinstance(weight, Watched):  # The table was unsparsified after the graph had begun.
        return torch.embedding(weight, ids)
    weight.deferred.record_reading_thread()
    return weight.read_rows(ids.long().contiguous())


def _set_aside(
    link: Tensor, ids: Tensor, grad: Tensor, padding_idx: int | None, is_sparse: bool, number: int
) -> Tensor:
    table = _tables[int(link)]
    lookup = Lookup(kernels_on(ids), ids.long().contiguous(), padding_idx, is_sparse)
    table.gradients().append(lookup.gradient(grad, table.shape, is_only_lookup=number == 0))
    return torch.zeros_like(link)


class _Rows(torch.autograd.Function):
    """The compiler traces through this, so that its graphs have only operators without a slow kernel for autograd."""

    @staticmethod
    def forward(ctx: _Context, link: Tensor, ids: Tensor, width: int, dtype: torch.dtype, options: _Options) -> Tensor:
        ctx.save_for_backward(link, ids)
        ctx.options = options
        rows: Tensor = torch.ops.gradquorum.read_rows(link, ids, width, dtype)
        return rows

    @staticmethod
    def backward(ctx: _Context, grad: Tensor) -> tuple[Tensor | None, ...]:
        # An operator would cut the graph of a second derivative, which only an eager backend can ask for.
        set_aside = _set_aside if grad.requires_grad and not _compat.is_simulated() else torch.ops.gradquorum.set_aside
        link, ids = ctx.saved_tensors
        return set_aside(link, ids, grad, *ctx.options), None, None, None, None


def _look_up(link: Tensor, ids: Tensor, width: int, dtype: torch.dtype, *options: object) -> Tensor:
    rows: Tensor = _Rows.apply(link, ids, width, dtype, options)
    return rows


def _fake_rows(link: Tensor, ids: Tensor, width: int, dtype: torch.dtype) -> Tensor:
    return ids.new_empty((*ids.shape, width), dtype=dtype)


def _fake_zero(link: Tensor, *_: object) -> Tensor:
    return torch.empty_like(link)


@functools.cache
def register_operators() -> torch.library.Library:
    """Define `torch.ops.gradquorum`. The cache keeps the library alive, and with it the operators."""
    library = torch.library.Library("gradquorum", "FRAGMENT")
    # `number` differs between a graph's lookups. Otherwise the compiler would merge two equal calls of `set_aside`.
    options = "int? padding_idx, bool is_sparse, int number"
    rows = "Tensor link, Tensor ids, int width, ScalarType dtype"
    library.impl(library.define(f"look_up({rows}, {options}) -> Tensor"), _look_up, "CompositeImplicitAutograd")
    for schema, function, fake in (
        (f"read_rows({rows})", _read_rows, _fake_rows),
        (f"set_aside(Tensor link, Tensor ids, Tensor grad, {options})", _set_aside, _fake_zero),
    ):
        name = library.define(f"{schema} -> Tensor", tags=[torch.Tag.cudagraph_unsafe])
        library.impl(name, torch.compiler.disable(function), "CompositeExplicitAutograd")
        torch.library.register_fake(f"gradquorum::{name}", fake, lib=library)
    return library
