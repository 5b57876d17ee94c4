"""Row-sparse gradients that are stored as ids and rows, and not as sparse COO tensors."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Self, SupportsIndex, TypeGuard

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.bags import merged
from gradquorum.torch.tensors import SUPPORTED_DTYPES
from gradquorum.torch.weights.base import READ_MEMORY, TransparentTensorMeta, find, name_of, replaced, user_call_site

USE_OURS = "update a keyed table with SGD, Adagrad, RowWiseAdagrad or SparseAdam from gradquorum.torch.optim"
"""The advice in errors about updating a keyed table."""

_ROW_BY_ROW = frozenset(
    {
        "clone",
        "_to_copy",
        "neg",
        "abs",
        "mul",
        "div",
        "pow",
        "clamp",
        "clamp_min",
        "clamp_max",
        "nan_to_num",
        "isnan",
        "isinf",
    }
)
"""The elementwise operations that can run on the stored rows."""
_DETACH = torch.ops.aten.detach.default
_OF_ALL_ROWS = frozenset({"linalg_vector_norm", "norm", "sum", "any", "_is_any_true"})
"""The reductions that can run on the stored rows."""


class Rows(NamedTuple):
    """A gradient that is zero except in some rows. The ids are ascending and unique."""

    ids: NDArray[np.int64]
    values: Tensor


@dataclasses.dataclass
class _Content:
    """The storage that a gradient shares with its ``.data`` and its ``detach()``."""

    ids: NDArray[np.int64]
    rows: Tensor
    dense: Tensor | None = None
    """The dense values of a `TableGradient`, once an operation has needed them. `ids` and `rows` are then empty."""
    needed_at: str | None = None
    """The line of user code that needed the dense values. `gradquorum run` reports it at exit."""


class RowGradient(Tensor):
    """Base class of gradients stored as ids and rows. Addition, norms, scaling and zeroing work on the rows."""

    content: _Content

    __torch_function__ = _compat.no_torch_function

    @classmethod
    def _holding(cls, content: _Content, shape: Sequence[int]) -> Self:
        self = _compat.make_wrapper_subclass(cls, shape, dtype=content.rows.dtype, device=content.rows.device)
        self.content = content
        return self

    @property
    def ids(self) -> NDArray[np.int64]:
        """The ids, `[n]`, ascending and unique. They are never modified, so gradients may share them."""
        return self.content.ids

    @property
    def rows(self) -> Tensor:
        """The rows, `[n, dim]`."""
        return self.content.rows

    @rows.setter
    def rows(self, rows: Tensor) -> None:
        self.content.rows = rows

    def take_over(self, other: RowGradient) -> None:
        """Give this gradient and its aliases the values of `other`, without a copy."""
        vars(self.content).update(vars(other.content))

    def _ignores_other_rows(self, operator: Any, others: list[Any], kwargs: dict[str, Any]) -> bool:
        """Return whether running an operation on only the stored rows gives the correct result."""
        return True

    @classmethod
    def _fall_back(cls, operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Handle an operation that cannot run on the stored rows alone."""
        raise NotImplementedError

    @classmethod
    def __torch_dispatch__(
        cls, operator: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        if operator is _DETACH and torch.is_inference_mode_enabled() == args[0].is_inference():
            # This is a fast path, because autograd detaches each new `.grad`.
            return cls._holding(args[0].content, args[0].shape)
        kwargs = kwargs or {}
        if args and type(args[0]) is cls and "out" not in kwargs:
            result = cls._on_rows(args[0], operator, list(args[1:]), kwargs)
            if result is not NotImplemented:
                return result
        return cls._fall_back(operator, args, kwargs)

    def _on_rows(self, operator: Any, others: list[Any], kwargs: dict[str, Any]) -> Any:
        """Run an operation on only the stored rows, or return NotImplemented if that is not possible."""
        name = name_of(operator)
        kind = name.removesuffix("_")
        if name in ("detach", "alias"):
            with torch.inference_mode(self.is_inference()):
                return self._holding(self.content, self.shape)
        tensors = [one for one in others if isinstance(one, Tensor) and one.ndim]
        if any(type(one) is not type(self) for one in tensors):
            return NotImplemented
        if not self._ignores_other_rows(operator, others, kwargs):
            return NotImplemented
        if kind == "add" and tensors:
            ids, rows = _sum(self, others[0], **kwargs)
        elif kind == "copy" and tensors:  # Autograd clones a gradient with `new_empty_strided` and `copy_`.
            ids, rows = others[0].ids, others[0].rows.clone()
        elif kind in ("zero", "new_empty_strided"):
            ids, rows = self.ids[:0], self.rows[:0]
        elif kind in _ROW_BY_ROW and not tensors:
            ids, rows = self.ids, operator(self.rows, *others, **kwargs)
        elif kind in _OF_ALL_ROWS:
            return operator(self.rows if len(self.ids) else self.rows.new_zeros(1, 1), *others, **kwargs)
        else:
            return NotImplemented
        if kind == name:  # The operation is not in-place.
            return self._holding(_Content(ids, rows), self.shape)
        self.content.ids, self.content.rows = ids, rows
        return self


def _sum(first: RowGradient, second: RowGradient, alpha: float = 1) -> tuple[NDArray[np.int64], Tensor]:
    added = second.rows
    if alpha != 1:
        added = added * alpha
    ids, rows = np.concatenate([first.ids, second.ids]), torch.cat([first.rows.to(added), added])
    if rows.dtype not in SUPPORTED_DTYPES:
        rows = rows.float()
    ids, rows = merged(ids, rows)
    return ids, rows.to(added)


class KeyedGradient(RowGradient):
    """The `.grad` of a keyed table. Its shape is `[0, dim]`, because the table's `weight` is an empty placeholder.

    The ids can be any 64-bit integers, so they are not valid as the indices of a sparse tensor.
    """

    # With these attributes, PyTorch's Python code treats the gradient as sparse, and reads it through `_values`.
    is_sparse, layout = True, torch.sparse_coo

    def __new__(cls, ids: NDArray[np.int64], rows: Tensor) -> Self:
        """Wrap `ids` and `rows` without a copy."""
        return cls._holding(_Content(ids, rows), (0, *rows.shape[1:]))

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

    def _nnz(self) -> int:
        return len(self.ids)

    @classmethod
    def _fall_back(cls, operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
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

    @classmethod
    def of(cls, ids: NDArray[np.int64], rows: Tensor, shape: Sequence[int]) -> Self:
        """Return a gradient that is zero except in the given rows. It takes ownership of the rows."""
        return cls._holding(_Content(ids, rows), shape)

    @classmethod
    def around(cls, dense: Tensor) -> Self:
        """Return a `TableGradient` that shares the memory of a plain dense gradient."""
        no_rows = dense.new_empty((0, *dense.shape[1:]))
        return cls._holding(_Content(np.empty(0, np.int64), no_rows, dense.detach()), dense.shape)

    def dense(self) -> Tensor:
        """Materialize the gradient, and return a plain tensor. Writes to that tensor change the gradient."""
        content = self.content
        # `torch.compile` gets here with `FakeTensorMode` active. Disabling dispatch makes the result a real tensor.
        with torch.inference_mode(False), _compat.undispatched():
            if content.dense is None:
                content.dense = self.rows.new_zeros(self.shape).index_copy_(0, torch.from_numpy(self.ids), self.rows)
                content.ids, content.rows = self.ids[:0], self.rows[:0].clone()
                content.needed_at = user_call_site()
            return content.dense.detach()

    @property
    def data(self) -> Tensor:
        """The gradient, detached from the graph."""
        return self.detach()

    @data.setter
    def data(self, data: Tensor) -> None:
        if has_rows(data) and (data.shape, data.dtype) == (self.shape, self.dtype):
            self.content = data.content
            return
        dense = data.dense() if type(data) is TableGradient else data.detach()
        self.content = self.around(dense).content
        self.expose_memory()

    def __setitem__(self, index: Any, value: Any) -> None:
        """Set elements. ``grad[rows] = 0``, a common way to freeze rows, keeps the gradient sparse."""
        picks_rows = type(index) in (int, slice) or (type(index) is Tensor and index.ndim == 1)
        if has_rows(self) and picks_rows and type(value) in (int, float) and value == 0:
            is_picked = torch.from_numpy(np.zeros(len(self), bool))
            is_picked[index] = True
            self.rows[is_picked[self.ids]] = 0
        else:
            super().__setitem__(index, value)

    def expose_memory(self) -> None:
        """Make the dense values the storage of `self`, so that code that bypasses `__torch_dispatch__` sees them."""
        _DATA.__set__(self, self.dense())

    def _ignores_other_rows(self, operator: Any, others: list[Any], kwargs: dict[str, Any]) -> bool:
        kind, content = name_of(operator).removesuffix("_"), self.content
        # Zeroing makes the gradient sparse again, unless another tensor shares the dense values.
        if kind == "zero" and content.dense is not None and _compat.num_users(content.dense) == 1:
            content.dense = None
        for one in find(TableGradient, [self, *others]):
            if not has_rows(one) or one.shape != self.shape or one.dtype is not self.dtype:
                return False
        if kind == "new_empty_strided":
            return tuple(others[0]) == self.shape and kwargs.get("dtype", self.dtype) is self.dtype
        if kind in ("linalg_vector_norm", "norm"):  # The arguments are the order and the dims.
            order = others[0] if others else None
            return (order is None or order >= 0) and (len(others) < 2 or not others[1])
        if kind in _OF_ALL_ROWS:
            return not others
        if kind in _ROW_BY_ROW:  # The operation must map zero to zero. Multiplying by NaN does not.
            is_unary = kind != "_to_copy" and not find(TableGradient, others)
            return is_unary and not operator(self.rows.new_zeros(1, 1), *others, **kwargs)
        return bool(kwargs.get("alpha", 1) * 0 == 0)  # In `add`, an infinite or NaN `alpha` turns zero rows into NaN.

    @classmethod
    def _fall_back(cls, operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        name = name_of(operator)
        if name in ("add", "add_") and not kwargs and len(args) == 2:
            total, grad = args
            if name == "add" and has_rows(total):
                total, grad = grad, total
            if has_rows(grad) and _is_dense_like(total, grad):
                add = total.index_add if name == "add" else total.index_add_
                return add(0, torch.from_numpy(grad.ids), grad.rows)
        if name in _STATISTICS and not kwargs and len(args) == 1 and has_rows(args[0]):
            return _STATISTICS[name](args[0])
        if name == "_amp_foreach_non_finite_check_and_unscale_" and args[2].isfinite():
            return operator(*replaced(cls, lambda one: one.rows if has_rows(one) else one.dense(), args))
        if name in ONE_BY_ONE and not kwargs and not any(isinstance(one, list) for one in args[1:]):
            results = [ONE_BY_ONE[name](one, *args[1:]) for one in args[0]]
            return None if name.endswith("_") else results
        # An in-place view operation changes the shape or storage, so the gradient must adopt the result.
        if torch.Tag.inplace_view in operator.tags and type(args[0]) is cls:
            args[0].data = operator(*replaced(cls, cls.dense, args), **kwargs)
            return args[0]
        args, kwargs = replaced(cls, cls.dense, (args, kwargs))
        return operator(*args, **kwargs)

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        return self.dense().clone()


_DATA: Any = Tensor.data
ONE_BY_ONE: dict[str, Callable[..., Tensor]] = {
    "_foreach_norm": lambda one, order=2, dtype=None: torch.linalg.vector_norm(one, order, dtype=dtype),
    **{f"_foreach_{name}": getattr(Tensor, name) for name in ("mul_", "div_", "zero_", "clamp_min_", "clamp_max_")},
}
"""The operations that clipping and `zero_grad` use with ``foreach=True``, and their single-tensor equivalents."""
_STATISTICS: dict[str, Callable[[TableGradient], Tensor]] = {
    "mean": lambda grad: grad.rows.sum() / grad.numel(),
    "max": lambda grad: _elements_of(grad).max(),
    "min": lambda grad: _elements_of(grad).min(),
}
"""The statistics that programs commonly log for a gradient. They include the implicit zero rows."""


def _elements_of(grad: TableGradient) -> Tensor:
    """Return the elements of the stored rows, plus one zero if the gradient has implicit zero rows."""
    return torch.cat([grad.rows.ravel(), grad.rows.new_zeros(int(len(grad.ids) < len(grad)))])


def _is_dense_like(thing: object, grad: Tensor) -> bool:
    return type(thing) is Tensor and (thing.layout, thing.shape, thing.dtype) == (grad.layout, grad.shape, grad.dtype)


def _on_dense(name: str) -> Callable[..., object]:
    return lambda self, *args, **kwargs: getattr(self.dense(), name)(*args, **kwargs)


# These methods bypass `__torch_dispatch__`, so forward them to the dense values.
for _name in READ_MEMORY | {"data_ptr", "untyped_storage", "share_memory_", "__reduce_ex__", "__repr__"}:
    setattr(TableGradient, _name, _on_dense(_name))


def has_rows(grad: object) -> TypeGuard[TableGradient]:
    """Return whether `grad` is a `TableGradient` that has not been materialized."""
    return type(grad) is TableGradient and grad.content.dense is None


def as_slices(grad: Any) -> Any:
    """Return a row-sparse gradient as the ``(ids, rows)`` that an accumulator accepts. Return others unchanged."""
    if type(grad) is KeyedGradient or has_rows(grad):
        return grad.ids, grad.rows
    return grad
