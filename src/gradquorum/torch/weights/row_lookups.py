"""PyTorch's lookup functions, reimplemented so that a sparsified table's gradient stores only the looked-up rows.

Each lookup has the signature of the PyTorch function that it replaces. It returns None for an unsupported or invalid
call, and raises `IndexError` for an id outside the table. In both cases the caller falls back to PyTorch, which
computes on the whole table or raises its own error.

With ``sparse=True``, PyTorch's lookup is a little faster for few ids. But its gradient shares memory with the ids and
with other tables' gradients, and programs rely on ours not doing that.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from gradquorum.core.engine import get_engine
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.kernels import kernels_for, kernels_on
from gradquorum.torch.tensors import as_sparse, not_compiled, take_saved
from gradquorum.torch.weights.gradients import TableGradient
from gradquorum.torch.weights.lookups import as_bags, check_bounds, has_one_id_per_bag, pool_rows


def _ids_for(weight: Tensor, ids: object, *, wraps: bool = False) -> Tensor | None:
    """Return a copy of the ids, or None for an unsupported lookup. With `wraps`, negative ids count from the end."""
    # Tracing and `torch.func` transforms would not see our kernels.
    if _compat.is_transformed() or not _is_plain(ids, torch.int64, torch.int32) or not _is_table(weight):
        return None
    assert isinstance(ids, Tensor)
    ids = ids.to(torch.int64, copy=True, memory_format=torch.contiguous_format)
    if wraps:
        ids.add_(ids < 0, alpha=weight.shape[0])
    return ids


def _is_table(weight: Any) -> bool:
    """Return whether the weight is a matrix that our kernels support."""
    # `deferred.table` is set while updates are deferred. The shape, dtype and layout cannot change during that time, so
    # they need no new check.
    if weight.deferred.table is not None and weight.requires_grad:
        return True
    is_matrix = weight.ndim == 2 and weight.numel() and weight.is_contiguous()
    return bool(is_matrix and kernels_for(weight))


def _is_any_outside(ids: Tensor, weight: Tensor) -> bool:
    # As uint64, a negative id is too large as well.
    return bool(ids.numpy().view(np.uint64).max(initial=0) >= weight.shape[0])


def _needs_gradient(weight: Tensor) -> bool:
    return torch.is_grad_enabled() and weight.requires_grad


def _is_plain(thing: object, *dtypes: torch.dtype) -> bool:
    if type(thing) is not Tensor:
        return False
    return thing.dtype in dtypes and thing.is_cpu and thing.layout is torch.strided and not thing.is_nested


def _are_supported(weight: Any, padding_idx: int | None, scale_grad_by_freq: bool) -> bool:
    """Return whether our lookups support these options."""
    if scale_grad_by_freq:
        weight.deferred.record_full_access("scale_grad_by_freq")
        return False
    return padding_idx is None or bool(-weight.shape[0] <= padding_idx < weight.shape[0])


def _limit_norms(weight: Any, ids: Tensor, max_norm: float | None, norm_type: float) -> None:
    """Renormalize in place the rows whose norm exceeds `max_norm`, as PyTorch does before a lookup."""
    if max_norm is not None:
        weight.deferred.use_rows(weight, ids.ravel())
        torch.embedding_renorm_(weight.memory(), ids, max_norm, norm_type)


def _for_evaluation(weight: Any) -> Tensor | None:
    """Return a plain tensor for PyTorch's own lookup, if all rows are up to date and no gradient is needed."""
    if _needs_gradient(weight) or _compat.is_transformed():
        return None
    plain: Tensor | None = weight.readable()
    return plain


def _embedding(
    input: Tensor,
    weight: Tensor,
    padding_idx: int | None,
    max_norm: float | None,
    norm_type: float,
    scale_grad_by_freq: bool,
    sparse: bool,
) -> Tensor | None:
    if max_norm is None and type(input) is Tensor and (plain := _for_evaluation(weight)) is not None:
        return functional.embedding(input, plain, padding_idx)
    ids = _ids_for(weight, input)
    if ids is None or not _are_supported(weight, padding_idx, scale_grad_by_freq):
        return None
    _limit_norms(weight, ids, max_norm, norm_type)
    return _Lookup(ids, padding_idx, sparse).of(weight)


def _embedding_bag(
    input: Tensor,
    weight: Tensor,
    offsets: Tensor | None,
    max_norm: float | None,
    norm_type: float,
    scale_grad_by_freq: bool,
    mode: str,
    sparse: bool,
    per_sample_weights: Tensor | None,
    include_last_offset: bool,
    padding_idx: int | None,
) -> Tensor | None:
    is_usual = max_norm is None and per_sample_weights is None and not scale_grad_by_freq
    sums_all_ids = padding_idx is None and mode in ("sum", "mean")
    if is_usual and sums_all_ids and has_one_id_per_bag(input, offsets, include_last_offset):
        if _needs_gradient(weight) and (ids := _ids_for(weight, input)) is not None:
            return as_bags(_record_rows(weight, _Lookup(ids.ravel(), None, sparse)), mode)
        return _embedding(input.reshape(-1), weight, None, None, norm_type, False, sparse)
    ids, factors = _ids_for(weight, input), per_sample_weights
    if ids is None or not _are_supported(weight, padding_idx, scale_grad_by_freq):
        return None
    if mode not in ("sum", "mean", "max") or (mode == "max" and sparse) or (ids.ndim == 2 and not ids.numel()):
        return None
    if offsets is not None and not _is_plain(offsets, torch.int64, torch.int32):
        return None
    if factors is not None:
        if mode != "sum" or not _is_plain(factors, weight.dtype) or factors.shape != ids.shape:
            return None
        factors = factors.reshape(-1)
    try:
        bounds = check_bounds("", ids.numpy(), offsets, include_last_offset).copy()
    except InvalidArgumentError:
        return None
    if padding_idx is not None:
        padding_idx %= weight.shape[0]
    elif max_norm is None and not torch.is_grad_enabled():
        # Run PyTorch's `embedding_bag` on the table if it is up to date, or else on up-to-date copies of the rows.
        # Using one kernel for both cases gives the same rounding.
        if (plain := _for_evaluation(weight)) is None:
            groups = get_engine().group_ids(ids.numpy().ravel())
            plain, ids = _Lookup(torch.from_numpy(groups.distinct)).of(weight), torch.from_numpy(groups.places)
        elif _is_any_outside(ids, weight):
            return None
        starts = torch.from_numpy(bounds[:-1])
        return functional.embedding_bag(ids.ravel(), plain, starts, mode=mode, per_sample_weights=factors)
    groups = get_engine().group_ids(ids.numpy().ravel())
    distinct = torch.from_numpy(groups.distinct)
    _limit_norms(weight, distinct, max_norm, norm_type)
    rows = _Lookup(distinct, padding_idx, sparse, is_merged=True).of(weight)
    return pool_rows(rows, groups, bounds, factors, mode, padding_idx)


def _getitem(weight: Tensor, index: object) -> Tensor | None:
    ids = _indexed_ids(weight, index)
    if ids is None or not ids.ndim:  # For a single id, PyTorch returns a view, but we would return a copy.
        return None
    lookup = _Lookup(ids)
    if ids.ndim > 1 and not (ids_tensor := _as_index(index)).is_contiguous():
        lookup = lookup._replace(strided_like=ids_tensor)
    return lookup.of(weight)


def written_ids(weight: Tensor, index: object, value: object) -> Tensor | None:
    """Return the ids of the rows that ``weight[index] = value`` writes, or None if other rows may be accessed."""
    if type(value) not in (int, float, Tensor):
        return None
    ids = _indexed_ids(weight, index)
    if ids is None or _is_any_outside(ids, weight):
        return None
    return ids.ravel()


def _indexed_ids(weight: Tensor, index: object) -> Tensor | None:
    """Return the ids that ``weight[index]`` selects, or None if that is not a supported selection of whole rows."""
    return _ids_for(weight, _as_index(index), wraps=True)


def _as_index(index: Any) -> Any:
    """Convert an index that selects whole rows to a tensor. Return any other index unchanged."""
    if type(index) is tuple and len(index) == 2 and _is_everything(index[1]):
        index = index[0]
    is_array = type(index) is np.ndarray and index.dtype in (np.int64, np.int32)
    if is_array or type(index) is int or (type(index) is list and all(type(one) is int for one in index)):
        return torch.as_tensor(index, device="cpu")
    return index


def _is_everything(index: object) -> bool:
    return index is ... or (type(index) is slice and index == slice(None))


def _index_select(weight: Tensor, dim: int, index: Tensor, *, out: Tensor | None = None) -> Tensor | None:
    ids = _ids_for(weight, index)
    if ids is None or ids.ndim > 1 or dim not in (0, -2) or out is not None:
        return None
    return _Lookup(ids.ravel()).of(weight)


LOOKUPS: dict[object, tuple[int, Callable[..., Tensor | None]]] = {
    functional.embedding: (1, _embedding),
    functional.embedding_bag: (1, _embedding_bag),
    Tensor.__getitem__: (0, _getitem),
    Tensor.index_select: (0, _index_select),
    _compat.index_select: (0, _index_select),
}
"""Maps each PyTorch function to the position of the table among its arguments, and to our implementation."""


class _Lookup(NamedTuple):
    """The ids of a lookup, of any shape, and the options for its gradient."""

    ids: Tensor
    padding_idx: int | None = None
    is_sparse: bool = False
    """Whether the gradient must be a `torch.sparse_coo` tensor, as with ``sparse=True``."""
    is_merged: bool = False
    """Whether the ids are already ascending and unique, so that the backward pass need not sum duplicates.

    The backward pass then uses the incoming gradient without a copy, so user code must have no access to that gradient.
    """
    strided_like: Tensor | None = None
    """The user's index tensor, if the result must have the strides that PyTorch's indexing would give."""

    def of(self, weight: Tensor) -> Tensor:
        """Return the rows, `[*ids.shape, dim]`."""
        if _needs_gradient(weight):
            return _record_rows(weight, self)
        return self.read(weight).clone()  # Clone, because users cannot resize a tensor that shares NumPy's memory.

    def read(self, weight: Any) -> Tensor:
        """Return the rows without recording a graph."""
        rows: Tensor = weight.read_rows(self.ids)
        if self.strided_like is None:
            return rows
        strided: Tensor = weight.memory()[self.strided_like]  # Strides affect later results, such as a dropout mask.
        return strided.copy_(rows)


class _Rows(torch.autograd.Function):
    """Looks up rows in a sparsified table. The gradient stores only those rows."""

    @staticmethod
    def forward(ctx: Any, weight: Any, lookup: _Lookup) -> Tensor:
        ctx.saved = lookup, weight.shape
        ctx.set_materialize_grads(False)
        return lookup.read(weight)

    @staticmethod
    @not_compiled
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, None]:
        lookup, shape = take_saved(ctx)
        if grad is None:  # The loss does not use these rows. Zeros would make an optimizer update the table.
            return None, None
        ids, rows = lookup.ids, grad
        if grad.ndim != 2 or grad.layout is not torch.strided:
            rows = grad.to_dense().reshape(ids.numel(), shape[1])
        # Our kernels support neither double backward nor the batched gradients of `vmap`.
        is_plain = not rows.requires_grad and _compat.has_storage(rows)
        if is_plain and not lookup.is_merged:
            ids, rows = kernels_on(ids).merge_rows(ids, rows)
        else:
            ids = ids.ravel()
        if lookup.padding_idx is not None:
            kept = (ids != lookup.padding_idx % shape[0]).nonzero().ravel()
            ids, rows = ids.index_select(0, kept), rows.index_select(0, kept)
        if lookup.is_sparse:
            if lookup.is_merged or not is_plain:  # The ids belong to the graph, and the user may modify the gradient.
                ids = ids.clone()
            return as_sparse(ids, rows, shape, is_coalesced=is_plain), None
        if is_plain:
            return TableGradient.of(ids, rows, shape), None
        return rows.new_zeros(shape).index_add(0, ids, rows), None


_record_rows: Callable[[Tensor, _Lookup], Tensor] = super(torch.autograd.Function, _Rows).apply
"""`_Rows.apply` without its setup for `torch.func`. That is safe, because `torch.func` never reaches our lookups."""
