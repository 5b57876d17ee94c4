"""PyTorch's lookup functions, reimplemented so that a sparsified table's gradient stores only the looked-up rows.

Each lookup has the signature of the PyTorch function that it replaces. It returns None for an unsupported or invalid
call, and raises `IndexError` for an id outside the table. In both cases the caller falls back to PyTorch, which
computes on the whole table or raises its own error.

With ``sparse=True``, PyTorch's lookup is a little faster for few ids. But its gradient shares memory with the ids and
with other tables' gradients, and programs rely on ours not doing that.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable
from typing import Any, NamedTuple, TypeGuard

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional

from gradquorum.core.engine import get_engine
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.kernels.devices import is_on_gpu
from gradquorum.torch.kernels.interface import AbstractKernels
from gradquorum.torch.tensors import as_sparse, not_compiled, take_saved
from gradquorum.torch.weights.gradients import TableGradient
from gradquorum.torch.weights.placeholders.lookups import as_bags, check_bounds, has_one_id_per_bag, pool_rows


def _lookup_of(weight: Any, ids: object, *, is_index: bool = False) -> Lookup | None:
    """Return a lookup with a copy of the ids, or None if it is unsupported.

    With `is_index`, negative ids count from the end, and ids on the CPU also select from a table on a GPU.
    """
    if not _is_plain(ids, torch.int64, torch.int32):
        return None
    # The shape, dtype and layout cannot change while updates are deferred, so they need no new check.
    table = weight.deferred.table
    kernels = table.kernels if table is not None and weight.requires_grad else weight.find_kernels()
    if kernels is None:
        return None
    is_beside = ids.device == weight.device if kernels.is_gpu else ids.is_cpu
    if is_beside and ids.dtype is torch.int64 and ids.is_contiguous():
        ids = ids.clone()  # This takes half as long as a conversion.
    elif is_beside or (is_index and ids.is_cpu):
        ids = ids.to(weight.device, torch.int64, copy=True, memory_format=torch.contiguous_format)
    else:
        return None
    if is_index:
        ids.add_(ids < 0, alpha=weight.shape[0])
    return Lookup(kernels, ids)


def _is_any_outside(ids: Tensor, weight: Tensor) -> bool:
    # As uint64, a negative id is too large as well.
    return bool(ids.numpy().view(np.uint64).max(initial=0) >= weight.shape[0])


def _needs_gradient(weight: Tensor) -> bool:
    return torch.is_grad_enabled() and weight.requires_grad


def _is_plain(thing: object, *dtypes: torch.dtype) -> TypeGuard[Tensor]:
    return type(thing) is Tensor and thing.dtype in dtypes and thing.layout is torch.strided and not thing.is_nested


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
    plain: Tensor | None = None if _needs_gradient(weight) else weight.readable()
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
    lookup = _lookup_of(weight, input)
    if lookup is None:
        return None
    if padding_idx is not None or max_norm is not None or scale_grad_by_freq:
        if not _are_supported(weight, padding_idx, scale_grad_by_freq):
            return None
        _limit_norms(weight, lookup.ids, max_norm, norm_type)
    lookup.padding_idx, lookup.is_sparse = padding_idx, sparse
    return lookup.of(weight)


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
    # On a GPU, the host would have to wait for the offsets.
    may_compare = offsets is None or not is_on_gpu(weight)
    if is_usual and sums_all_ids and may_compare and has_one_id_per_bag(input, offsets, include_last_offset):
        if _needs_gradient(weight) and (lookup := _lookup_of(weight, input.reshape(-1))) is not None:
            lookup.is_sparse = sparse
            return as_bags(_record_rows(weight, lookup), mode)
        return _embedding(input.reshape(-1), weight, None, None, norm_type, False, sparse)
    lookup, factors = _lookup_of(weight, input), per_sample_weights
    if lookup is None or not _are_supported(weight, padding_idx, scale_grad_by_freq):
        return None
    ids = lookup.ids
    if mode not in ("sum", "mean", "max") or (mode == "max" and sparse) or (ids.ndim == 2 and not ids.numel()):
        return None
    if offsets is not None and not (_is_plain(offsets, torch.int64, torch.int32) and offsets.device == ids.device):
        return None
    if factors is not None:
        is_alike = _is_plain(factors, weight.dtype) and (factors.shape, factors.device) == (ids.shape, ids.device)
        if mode != "sum" or not is_alike:
            return None
    if padding_idx is not None:
        padding_idx %= weight.shape[0]
    lookup.padding_idx, lookup.is_sparse = padding_idx, sparse
    pool = _pool_on_gpu if lookup.kernels.is_gpu else _pool_on_cpu
    return pool(weight, lookup, Bags(offsets, factors, mode, include_last_offset, max_norm, norm_type))


class Bags(NamedTuple):
    """The other arguments of `embedding_bag`. `factors` is short for `per_sample_weights`."""

    offsets: Tensor | None
    factors: Tensor | None
    mode: str
    include_last_offset: bool
    max_norm: float | None = None
    norm_type: float = 2.0


def _pool_on_gpu(weight: Tensor, lookup: Lookup, bags: Bags) -> Tensor | None:
    ids = lookup.ids
    if ids.ndim != (2 if bags.offsets is None else 1) or not 0 < ids.numel() <= weight.shape[0]:
        return None  # With more ids than the table has rows, PyTorch needs less memory.
    _limit_norms(weight, ids, bags.max_norm, bags.norm_type)
    return pool_by_position(lookup.of(weight), ids, bags, lookup.padding_idx)


def pool_by_position(rows: Tensor, ids: Tensor, bags: Bags, padding_idx: int | None) -> Tensor:
    """Pool `rows`, which has a row for each id. This depends on no tensor's values, so it can be traced."""
    if padding_idx is None:
        return _pool(rows, ids, bags)
    # PyTorch's own `padding_idx` would make the compiler specialize on the number of ids.
    is_padding = (ids == padding_idx).unsqueeze(-1)
    if bags.mode == "sum":
        return _pool(rows.masked_fill(is_padding, 0), ids, bags)
    sums = bags._replace(mode="sum")
    counts = _pool(is_padding.logical_not().to(rows.dtype), ids, sums)
    if bags.mode == "mean":
        return _pool(rows.masked_fill(is_padding, 0), ids, sums) / counts.clamp(min=1)
    return _pool(rows.masked_fill(is_padding, -math.inf), ids, bags).masked_fill(counts == 0, 0)


def _pool(rows: Tensor, ids: Tensor, bags: Bags) -> Tensor:
    if bags.offsets is None and bags.factors is None and bags.mode != "max":
        return rows.sum(1) if bags.mode == "sum" else rows.mean(1)  # Their backward pass needs no sort.
    return functional.embedding_bag(
        torch.arange(ids.numel(), device=ids.device).view_as(ids),
        rows.flatten(0, -2),
        bags.offsets,
        mode=bags.mode,
        per_sample_weights=bags.factors,
        include_last_offset=bags.include_last_offset,
    )


def _pool_on_cpu(weight: Tensor, lookup: Lookup, bags: Bags) -> Tensor | None:
    """Read a row for each distinct id, and pool them."""
    ids, padding_idx, mode = lookup.ids, lookup.padding_idx, bags.mode
    factors = None if bags.factors is None else bags.factors.reshape(-1)
    array = ids.numpy()
    try:
        bounds = check_bounds("", array, bags.offsets, bags.include_last_offset).copy()
    except InvalidArgumentError:
        return None
    if padding_idx is None and bags.max_norm is None and not torch.is_grad_enabled():
        # Run PyTorch's `embedding_bag` on the table if it is up to date, or else on up-to-date copies of the rows.
        # Using one kernel for both cases gives the same rounding.
        if (plain := _for_evaluation(weight)) is None:
            groups = get_engine().group_ids(array.ravel())
            lookup.ids, ids = torch.from_numpy(groups.distinct), torch.from_numpy(groups.places)
            plain = lookup.of(weight)
        elif _is_any_outside(ids, weight):
            return None
        starts = torch.from_numpy(bounds[:-1])
        return functional.embedding_bag(ids.ravel(), plain, starts, mode=mode, per_sample_weights=factors)
    groups = get_engine().group_ids(array.ravel())
    lookup.ids, lookup.is_merged = torch.from_numpy(groups.distinct), True
    _limit_norms(weight, lookup.ids, bags.max_norm, bags.norm_type)
    return pool_rows(lookup.of(weight), groups, bounds, factors, mode, padding_idx)


def _getitem(weight: Tensor, index: object) -> Tensor | None:
    ids = _as_index(index, weight)
    if not isinstance(ids, Tensor) or not ids.ndim:  # For a single id, PyTorch returns a view, but we would copy.
        return None
    lookup = _lookup_of(weight, ids, is_index=True)
    if lookup is None:
        return None
    if ids.ndim > 1 and not ids.is_contiguous():
        lookup.strided_like = ids
    return lookup.of(weight)


def written_ids(weight: Tensor, index: object, value: object) -> Tensor | None:
    """Return the ids of the rows that ``weight[index] = value`` writes, or None if other rows may be accessed."""
    if type(value) not in (int, float, Tensor) or _compat.is_transformed():
        return None
    lookup = _lookup_of(weight, _as_index(index, weight), is_index=True)
    if lookup is None or (not lookup.kernels.is_gpu and _is_any_outside(lookup.ids, weight)):
        return None
    return lookup.ids.ravel()


def _as_index(index: Any, weight: Tensor) -> object:
    """Convert an index that selects whole rows to a tensor of ids. Return any other index unchanged."""
    index = without_columns(index)
    is_array = type(index) is np.ndarray and index.dtype in (np.int64, np.int32, np.bool_)
    if is_array or type(index) is int or (type(index) is list and all(type(one) is int for one in index)):
        index = torch.as_tensor(index, device="cpu")
    if _is_plain(index, torch.bool) and index.shape == weight.shape[:1]:
        return index.nonzero().view(-1)
    return index


def without_columns(index: object) -> object:
    """Return the first part of an index like ``[ids, :]``. Return any other index unchanged."""
    if type(index) is not tuple or len(index) != 2:
        return index
    rows, columns = index
    return rows if columns is ... or (type(columns) is slice and columns == slice(None)) else index


def _index_select(weight: Tensor, dim: int, index: Tensor, *, out: Tensor | None = None) -> Tensor | None:
    if dim not in (0, -2) or out is not None or (lookup := _lookup_of(weight, index)) is None or index.ndim > 1:
        return None
    lookup.ids = lookup.ids.ravel()
    return lookup.of(weight)


LOOKUPS: dict[object, tuple[int, Callable[..., Tensor | None]]] = {
    functional.embedding: (1, _embedding),
    functional.embedding_bag: (1, _embedding_bag),
    Tensor.__getitem__: (0, _getitem),
    Tensor.index_select: (0, _index_select),
    _compat.index_select: (0, _index_select),
}
"""Maps each PyTorch function to the position of the table among its arguments, and to our implementation."""


@dataclasses.dataclass(slots=True)
class Lookup:
    """The ids of a lookup, of any shape, and the options for its gradient."""

    kernels: AbstractKernels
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
        rows = self.read(weight)
        return rows if self.kernels.is_gpu else rows.clone()  # Users cannot resize a tensor on NumPy's memory.

    def read(self, weight: Any) -> Tensor:
        """Return the rows without recording a graph."""
        rows: Tensor = weight.read_rows(self.ids)
        if self.strided_like is None:
            return rows
        strided: Tensor = weight.memory()[self.strided_like]  # Strides affect later results, such as a dropout mask.
        return strided.copy_(rows)

    def gradient(self, grad: Tensor, shape: torch.Size, *, is_only_lookup: bool = False) -> Tensor:
        """Return the gradient of a table of this shape, given that of the rows."""
        ids, rows = self.ids, grad
        if grad.ndim != 2 or grad.layout is not torch.strided:
            rows = grad.to_dense().reshape(ids.numel(), shape[1])
        # Our kernels support neither double backward nor the batched gradients of `vmap`.
        is_plain = not rows.requires_grad and _compat.has_storage(rows)
        padding = None if self.padding_idx is None else self.padding_idx % shape[0]
        # Autograd forgets that a sparse gradient is coalesced. On a GPU, the step could not find that out cheaply.
        merges = is_plain and not self.is_merged and not (self.is_sparse and self.kernels.is_gpu)
        # One sort for all lookups saves a GPU's waits. The CPU sums each lookup first, which gives PyTorch's bits.
        if merges and self.kernels.is_gpu and not is_only_lookup:
            # The caller may reuse the memory of both tensors before the merge.
            return TableGradient.unmerged([ids.ravel().clone()], [rows.clone()], shape, padding)
        if merges:
            ids, rows = self.kernels.merge_rows(ids, rows, shape[0], padding)
        else:
            ids = ids.ravel()
            if padding is not None:
                kept = (ids != padding).nonzero().ravel()
                ids, rows = ids.index_select(0, kept), rows.index_select(0, kept)
        if self.is_sparse:
            if not merges:  # The ids belong to the graph, and the user may modify the gradient.
                ids = ids.clone()
            if is_plain and not merges and not self.is_merged:  # Another table may get the same incoming gradient.
                rows = rows.clone()
            return as_sparse(ids, rows, shape, is_coalesced=merges or (is_plain and self.is_merged))
        if is_plain:
            return TableGradient.of(ids, rows, shape)
        return rows.new_zeros(shape).index_add(0, ids, rows)


class _Rows(torch.autograd.Function):
    """Looks up rows in a sparsified table. The gradient stores only those rows."""

    @staticmethod
    def forward(ctx: Any, weight: Any, lookup: Lookup) -> Tensor:
        ctx.saved = lookup, weight.shape, weight.deferred.reads
        weight.deferred.reads.num_lookups += 1
        ctx.set_materialize_grads(False)
        return lookup.read(weight)

    @staticmethod
    @not_compiled
    def backward(ctx: Any, grad: Tensor | None) -> tuple[Tensor | None, None]:
        lookup, shape, reads = take_saved(ctx)
        num_lookups, reads.num_lookups = reads.num_lookups, 0
        if grad is None:  # The loss does not use these rows. Zeros would make an optimizer update the table.
            return None, None
        return lookup.gradient(grad, shape, is_only_lookup=num_lookups == 1), None


_record_rows: Callable[[Tensor, Lookup], Tensor] = super(torch.autograd.Function, _Rows).apply
"""`_Rows.apply` without its setup for `torch.func`. That is safe, because `torch.func` never reaches our lookups."""
