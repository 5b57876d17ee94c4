"""Row-sparse gradients that are stored as ids and rows, and not as sparse COO tensors."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Self, SupportsIndex, TypeGuard

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.multiprocessing.reductions import reduce_tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.locks import new_rlock
from gradquorum.core.system.reducers import register_reducer
from gradquorum.torch import _compat
from gradquorum.torch.kernels.choice import kernels_on
from gradquorum.torch.weights.addresses import ADDRESSES, STORAGES, give_out, is_handed_out
from gradquorum.torch.weights.base import READ_MEMORY, TransparentTensorMeta, name_of, replaced, user_call_site
from gradquorum.torch.weights.row_operations import (
    COMPARISONS,
    REDUCTIONS,
    AbstractRowGradient,
    Call,
    Rows,
    Terms,
    second_derivative_error,
)

USE_OURS = "update a keyed table with SGD, Adagrad, RowWiseAdagrad or SparseAdam from gradquorum.torch.optim"
"""The advice in errors about updating a keyed table."""

_MOST_UNMERGED = 8
"""More lookups than this are merged at once, so that their gradients do not pile up in memory."""

_lock = new_rlock()
"""Held while a `TableGradient` becomes dense, and while its rows change.

A thread that only reads a gradient can make it dense. A write to the rows meanwhile would be lost.
"""


def _renew_lock() -> None:
    global _lock
    _lock = new_rlock()


at_fork(after_in_child=_renew_lock)


@dataclasses.dataclass
class _Content:
    """The storage that a gradient shares with its ``.data`` and its ``detach()``."""

    ids: Tensor
    """Ascending and unique. They are never modified, so gradients may share them."""
    rows: Tensor
    dense: Tensor | None = None
    """The dense values of a `TableGradient`, once an operation has needed them.

    They then replace `ids` and `rows`. Those stay as they were, because another thread may be about to read them.
    """
    needed_at: str | None = None
    """The line of user code that needed the dense values. `gradquorum run` reports it at exit."""


class _Unmerged(NamedTuple):
    """The ids and the gradients of several lookups. The ids may repeat, and may include `padding`."""

    ids: list[Tensor]
    rows: list[Tensor]
    padding: int | None


class RowGradient(AbstractRowGradient):
    """Base class of the gradients whose rows are all in this process."""

    content: _Content

    @classmethod
    def _holding(cls, content: _Content, shape: Sequence[int]) -> Self:
        rows = content.rows
        self = _compat.make_wrapper_subclass(cls, shape, dtype=rows.dtype, device=rows.device)
        self.content = content
        return self

    @property
    def stored(self) -> Rows:
        """The ids and their rows."""
        content = self.content
        return Rows(content.ids, content.rows)

    @property
    def rows(self) -> Tensor:
        """The rows, `[n, dim]`."""
        return self.content.rows

    @rows.setter
    def rows(self, rows: Tensor) -> None:
        self.content.rows = rows

    def take_over(self, other: RowGradient) -> None:
        """Give this gradient and its aliases the values of `other`, without a copy."""
        with _lock:
            vars(self.content).update(vars(other.content))

    def _terms(self) -> Terms:
        return [self.stored]

    def _set_terms(self, terms: Terms) -> None:
        self.content.ids, self.content.rows = terms[0] or self._no_rows()

    def _like(self, terms: Terms | None, dtype: torch.dtype) -> Self:
        if terms is None:
            return self._holding(self.content, self.shape)
        ids, rows = terms[0] or self._no_rows()
        return self._holding(_Content(ids, rows), self.shape)

    def _no_rows(self) -> Rows:
        return Rows(self.content.ids[:0], self.rows[:0])

    def _reduce(self, call: Call) -> Tensor:
        return self._reduce_rows(call, self.stored, has_other_rows=len(self.rows) != len(self))


class KeyedGradient(RowGradient):
    """The `.grad` of a keyed table. Its shape is `[0, dim]`, because the table's `weight` is an empty placeholder.

    The ids can be any 64-bit integers, so they are not valid as the indices of a sparse tensor.
    """

    # With these attributes, PyTorch's Python code treats the gradient as sparse, and reads it through `_values`.
    is_sparse, layout = True, torch.sparse_coo

    def __new__(cls, ids: NDArray[np.int64], rows: Tensor) -> Self:
        """Wrap `ids` and `rows` without a copy."""
        return cls._holding(_Content(torch.from_numpy(ids), rows), (0, *rows.shape[1:]))

    @property
    def ids(self) -> NDArray[np.int64]:
        """The ids, `[n]`, ascending and unique. They are never modified, so gradients may share them."""
        ids: NDArray[np.int64] = self.content.ids.numpy()
        return ids

    def coalesce(self) -> Self:
        """Return `self`, because the ids are already unique."""
        return self

    def values(self) -> Tensor:
        """Return the rows, as a sparse tensor does."""
        return self.rows

    _values = values

    def norm(self, p: float | str = 2.0) -> Any:
        """Return the `p`-norm of all elements."""
        return torch.linalg.vector_norm(self, 2.0 if p == "fro" else float(p))

    def _assign_data(self, data: Tensor) -> None:
        if type(data) is not KeyedGradient or data.fill:
            raise InvalidArgumentError(
                f"an assignment to .data: expected the gradient of a keyed table, got {type(data).__name__}; change "
                "the gradient's .rows, or set .grad to None to clear it"
            )
        _DATA.__set__(self, data)  # `Module.to` changes the dtype in this way.
        self.content = data.content

    def _nnz(self) -> int:
        return len(self.rows)

    def _allows(self, call: Call, operands: Sequence[Self], of_other_rows: Tensor | None) -> bool:
        return call.kind not in ("all", "max", "min") or call.reduces_everything

    @classmethod
    def _fall_back(cls, operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        if _compat.is_differentiating():
            raise second_derivative_error()
        raise InvalidArgumentError(
            f"{name_of(operator)}: expected an ordinary tensor, got a keyed table's gradient; read its .ids and .rows, "
            f"and {USE_OURS}. On several ranks, wrap the model in gq.torch.DistributedDataParallel"
        )

    def __reduce_ex__(self, protocol: SupportsIndex) -> tuple[object, ...]:
        return KeyedGradient, (self.ids, self.rows)

    def __repr__(self) -> str:
        return f"<gradient of a keyed table: {len(self.ids)} ids>"


class TableGradient(RowGradient, metaclass=TransparentTensorMeta):
    """The `.grad` of a sparsified table. It behaves like a dense tensor, but builds dense values only on demand."""

    _unmerged: _Unmerged | None = None

    @classmethod
    def of(cls, ids: Tensor, rows: Tensor, shape: Sequence[int]) -> Self:
        """Return a gradient that is zero except in the given rows. It takes ownership of the rows."""
        return cls._holding(_Content(ids, rows), shape)

    @classmethod
    def unmerged(cls, ids: list[Tensor], rows: list[Tensor], shape: Sequence[int], padding: int | None) -> Self:
        """Like `of`, for the ids of lookups. The first read merges them, so a sum of such gradients sorts once."""
        self = _compat.make_wrapper_subclass(cls, shape, dtype=rows[0].dtype, device=rows[0].device)
        self._unmerged = _Unmerged(ids, rows, padding)
        return self

    @functools.cached_property
    def content(self) -> _Content:
        """The storage. Only an unmerged gradient gets here, because any other has an attribute of this name."""
        with _lock, torch.inference_mode(False), _compat.undispatched():
            if (parts := self._unmerged) is not None:
                ids, rows = (one[0] if len(one) == 1 else torch.cat(one) for one in (parts.ids, parts.rows))
                self.content = _Content(*kernels_on(ids).merge_rows(ids, rows, len(self), parts.padding))
                self._unmerged = None
            return self.content

    @classmethod
    def around(cls, dense: Tensor) -> Self:
        """Return a `TableGradient` that shares the memory of a plain dense gradient."""
        no_rows = dense.new_empty((0, *dense.shape[1:]))
        return cls._holding(_Content(dense.new_empty(0, dtype=torch.int64), no_rows, dense.detach()), dense.shape)

    def dense(self) -> Tensor:
        """Materialize the gradient, and return a plain tensor. Writes to that tensor change the gradient."""
        content = self.content
        # `torch.compile` gets here with `FakeTensorMode` active. Disabling dispatch makes the result a real tensor.
        with _lock, torch.inference_mode(False), _compat.undispatched():
            if content.dense is None:
                content.dense = self.rows.new_zeros(self.shape).index_copy_(0, *self.stored)
                content.needed_at = user_call_site()
            elif not any(content.dense.stride()):  # It has stored a single NaN.
                content.dense = content.dense.contiguous()
            return content.dense.detach()

    def _assign_data(self, data: Tensor) -> None:
        if has_rows(data) and (data.shape, data.dtype, data.device) == (self.shape, self.dtype, self.device):
            self.content, self._unmerged = data.content, None
            return
        dense = data.dense() if type(data) is TableGradient else data.detach()
        self.content, self._unmerged = self.around(dense).content, None
        self.expose_memory()

    def __setitem__(self, index: Any, value: Any) -> None:
        """Set elements. ``grad[rows] = 0``, a common way to freeze rows, keeps the gradient sparse."""
        picks_rows = type(index) in (int, slice) or (type(index) is Tensor and index.ndim == 1)
        with _lock:
            if has_rows(self) and picks_rows and type(value) in (int, float) and value == 0:
                if self.is_cpu:  # NumPy does not write the zeros.
                    is_picked = torch.from_numpy(np.zeros(len(self), bool))
                else:
                    is_picked = self.rows.new_zeros(len(self), dtype=torch.bool)
                is_picked[index] = True
                self.rows[is_picked[self.content.ids]] = 0
                return
        super().__setitem__(index, value)

    def expose_memory(self) -> None:
        """Make the dense values the storage of `self`, so that code that bypasses `__torch_dispatch__` sees them."""
        _DATA.__set__(self, self.dense())

    def _on_rows(self, call: Call) -> Tensor | None:
        with _lock:
            if call.operator is _ADD and not call.kwargs and (total := self._joined(call.others[0])) is not None:
                return total
            return super()._on_rows(call)

    def _joined(self, other: Tensor) -> Self | None:
        """Return the unmerged sum of two unmerged gradients of one table, or None for any other operands."""
        first, second = self._unmerged, getattr(other, "_unmerged", None)
        if first is None or second is None or first.padding != second.padding:
            return None
        is_alike = (self.shape, self.dtype, self.device) == (other.shape, other.dtype, other.device)
        if not is_alike or len(first.ids) + len(second.ids) > _MOST_UNMERGED:
            return None
        return self.unmerged(first.ids + second.ids, first.rows + second.rows, self.shape, first.padding)

    def _allows(self, call: Call, operands: Sequence[Self], of_other_rows: Tensor | None) -> bool:
        kind, content = call.kind, self.content
        # Zeroing makes the gradient sparse again, unless the program can still read the dense values.
        dense = content.dense
        if kind == "zero" and dense is not None and _compat.num_users(dense) == 1 and not is_handed_out(dense):
            with torch.inference_mode(False):  # Views would keep the outdated rows' memory.
                content.ids, content.rows = map(Tensor.clone, self._no_rows())
            content.dense = None
        if not all(has_rows(one) and one.shape == self.shape and one.dtype is self.dtype for one in operands):
            return False
        if kind == "new_empty_strided":
            return tuple(call.others[0]) == self.shape and call.kwargs.get("dtype", self.dtype) is self.dtype
        if kind in REDUCTIONS:
            return call.reduces_everything
        if of_other_rows is not None:  # The operation must map zero to zero. Multiplying by NaN does not.
            return len(operands) == 1 and kind != "_to_copy" and kind not in COMPARISONS and not of_other_rows
        return bool(call.kwargs.get("alpha", 1) * 0 == 0)  # An infinite or NaN `alpha` turns zero rows into NaN.

    @classmethod
    def _fall_back(cls, operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        name = name_of(operator)
        if name in ("add", "add_") and not kwargs and len(args) == 2:
            total, grad = args
            if name == "add" and has_rows(total):
                total, grad = grad, total
            if has_rows(grad) and _is_dense_like(total, grad):
                add = total.index_add if name == "add" else total.index_add_
                return add(0, *grad.stored)
        if name == "mul_" and has_rows(args[0]) and _is_nan(args[1]):  # Clipping does this after an overflow.
            with _lock, torch.inference_mode(False):
                args[0].content.dense = args[0].rows.new_full((), torch.nan).expand(args[0].shape)
                args[0].content.needed_at = user_call_site()
            return args[0]
        if name == "mean" and not kwargs and len(args) == 1 and has_rows(args[0]):
            return args[0].rows.sum() / args[0].numel()
        if name == "_amp_foreach_non_finite_check_and_unscale_" and args[2].isfinite():
            with _lock:
                return operator(*replaced(cls, lambda one: one.rows if has_rows(one) else one.dense(), args))
        # An in-place view operation changes the shape or storage, so the gradient must adopt the result.
        if torch.Tag.inplace_view in operator.tags and type(args[0]) is cls:
            args[0].data = operator(*replaced(cls, cls.dense, args), **kwargs)
            return args[0]
        args, kwargs = replaced(cls, cls.dense, (args, kwargs))
        return operator(*args, **kwargs)

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        return self.dense().clone()


_DATA: Any = Tensor.data
_ADD = torch.ops.aten.add.Tensor


def _is_nan(factor: Tensor | float) -> bool:
    return not getattr(factor, "ndim", 0) and bool(factor != factor)


def _is_dense_like(thing: object, grad: Tensor) -> bool:
    return type(thing) is Tensor and (thing.layout, thing.shape, thing.dtype) == (grad.layout, grad.shape, grad.dtype)


def _give_out(grad: TableGradient, method: str) -> object:
    if _compat.is_in_compiler() and method in STORAGES:  # The compiler reads no values.
        return getattr(Tensor, method)(grad)
    return give_out(grad.dense(), method)


def _on_dense(name: str) -> Callable[..., object]:
    if name in ADDRESSES | STORAGES:
        return functools.partialmethod(_give_out, name)  # type: ignore[return-value]
    return lambda self, *args, **kwargs: getattr(self.dense(), name)(*args, **kwargs)


# These methods bypass `__torch_dispatch__`, so forward them to the dense values.
for _name in READ_MEMORY | ADDRESSES | STORAGES | {"share_memory_", "__reduce_ex__", "__repr__"}:
    setattr(TableGradient, _name, _on_dense(_name))


# `multiprocessing` finds its way to send a tensor by the exact class. Its default fails for a tensor on a GPU.
register_reducer(TableGradient, lambda grad: reduce_tensor(grad.dense()))


def has_rows(grad: object) -> TypeGuard[TableGradient]:
    """Return whether `grad` is a `TableGradient` that has not been materialized."""
    return type(grad) is TableGradient and grad.content.dense is None


def divide_in_place(grad: Tensor, divisor: Tensor) -> None:
    """Divide a gradient by a number that is not zero. Unlike `div_`, this need not read that number from a GPU."""
    with _lock:
        (grad.rows if has_rows(grad) else grad).div_(divisor)


def as_slices(grad: Any) -> Any:
    """Return a row-sparse gradient as the ``(ids, rows)`` that an accumulator accepts. Return others unchanged."""
    if type(grad) is KeyedGradient:
        return grad.ids, grad.rows
    if has_rows(grad):
        return tuple(grad.stored)
    return grad
