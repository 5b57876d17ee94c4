"""The `.grad` of a keyed table. A sparse tensor cannot be that: its indices are below a size, and never negative."""

from __future__ import annotations

from typing import Any, Self

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat

USE_OURS = "step a keyed table with SGD, Adagrad, RowWiseAdagrad or SparseAdam of gradquorum.torch.optim"

_ROW_BY_ROW = frozenset({"detach", "alias", "clone", "_to_copy", "neg", "mul", "div", "clamp", "nan_to_num", "isnan"})
_OF_ALL_ROWS = frozenset({"linalg_vector_norm", "norm", "any", "_is_any_true"})


class KeyedGradient(torch.Tensor):
    """Ids with their rows, as a tensor of the weight's shape `[0, dim]`. It can be added, measured, scaled and zeroed.

    Attributes:
        ids: `[n]`, ascending and distinct. They are never written, so gradients may share them.
        rows: a tensor `[n, dim]`.
    """

    ids: NDArray[np.int64]
    rows: Any

    is_sparse, layout = True, torch.sparse_coo  # so that code in Python asks for its `_values`
    __torch_function__ = _compat.no_torch_function

    def __new__(cls, ids: NDArray[np.int64], rows: Any) -> Self:
        """Take both without a copy."""
        self: Self = _compat.make_wrapper_subclass(cls, (0, *rows.shape[1:]), dtype=rows.dtype, device=rows.device)
        self.ids, self.rows = ids, rows
        return self

    def coalesce(self) -> Self:
        """Return it: it has no repeats."""
        return self

    def values(self) -> Any:
        """Return its rows, as a sparse tensor does."""
        return self.rows

    _values = values

    def norm(self, p: Any = 2.0) -> Any:
        """Return the norm of order `p` of all its numbers."""
        return torch.linalg.vector_norm(self, 2.0 if p == "fro" else float(p))

    def _nnz(self) -> int:
        return len(self.ids)

    @classmethod
    def __torch_dispatch__(cls, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        (self, *others), kwargs, name = args, kwargs or {}, operator.overloadpacket.__name__
        kind, tensors = name.removesuffix("_"), [one for one in others if isinstance(one, torch.Tensor) and one.ndim]
        if type(self) is not cls or not all(type(one) is cls for one in tensors):
            raise _refusal(name)
        if kind == "add" and tensors:
            parts = _sum(self, others[0], **kwargs)
        elif kind == "copy":  # with `new_empty_strided`, this is how autograd clones
            parts = others[0].ids, others[0].rows.clone()
        elif kind in ("zero", "new_empty_strided"):
            parts = self.ids[:0], self.rows[:0]
        elif kind in _ROW_BY_ROW and not tensors:
            parts = self.ids, operator(self.rows, *others, **kwargs)
        elif kind in _OF_ALL_ROWS:
            return operator(self.rows if len(self.ids) else self.rows.new_zeros(1, 1), *others, **kwargs)
        else:
            raise _refusal(name)
        if kind == name:
            return cls(*parts)
        self.ids, self.rows = parts
        return self

    def __reduce_ex__(self, protocol: Any) -> tuple[object, ...]:
        return KeyedGradient, (self.ids, self.rows)

    def __repr__(self) -> str:
        return f"<gradient of a keyed table: {len(self.ids)} ids>"


def _sum(first: KeyedGradient, second: KeyedGradient, alpha: Any = 1) -> tuple[NDArray[np.int64], Any]:
    both = np.sort(np.concatenate([first.ids, second.ids]), kind="stable")  # which merges two runs in one pass
    ids = np.concatenate([both[:1], both[1:][both[1:] != both[:-1]]])
    rows = second.rows.new_zeros((len(ids), *second.rows.shape[1:]))
    for one, factor in (first, 1), (second, alpha):
        rows.index_add_(0, torch.from_numpy(ids.searchsorted(one.ids)).to(rows.device), one.rows.to(rows), alpha=factor)
    return ids, rows


def _refusal(name: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{name}: expected an ordinary tensor, got a keyed table's gradient; read its .ids and .rows, and {USE_OURS}"
    )


def as_slices(grad: Any) -> Any:
    """Return a keyed gradient as the pair that a round takes, and any other as it is."""
    return (grad.ids, grad.rows) if type(grad) is KeyedGradient else grad
