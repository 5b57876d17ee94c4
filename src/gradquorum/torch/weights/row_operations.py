"""The operations that run on a gradient's stored rows alone, for sparsified, keyed and sharded tables."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.kernels.choice import kernels_on
from gradquorum.torch.tensors import SUPPORTED_DTYPES
from gradquorum.torch.weights.base import name_of, replaced

LINEAR = frozenset({"clone", "_to_copy", "neg", "mul", "div"})
COMPARISONS = frozenset({"eq", "ne", "lt", "le", "gt", "ge", "isfinite", "logical_not", "bitwise_not", "bitwise_or"})
ELEMENTWISE = LINEAR | COMPARISONS | {"abs", "pow", "clamp", "clamp_min", "clamp_max", "nan_to_num", "isnan", "isinf"}
NORMS = frozenset({"linalg_vector_norm", "norm"})
_SEE_OTHER_ROWS = frozenset({"any", "_is_any_true", "all", "max", "min"})
REDUCTIONS = NORMS | _SEE_OTHER_ROWS | {"sum"}
_ONE_BY_ONE: dict[str, Callable[..., Tensor]] = {
    "_foreach_norm": lambda one, order=2, dtype=None: torch.linalg.vector_norm(one, order, dtype=dtype),
    **{f"_foreach_{name}": getattr(Tensor, name) for name in ("mul_", "div_", "zero_", "clamp_min_", "clamp_max_")},
}
"""The operations that clipping and `zero_grad` use with ``foreach=True``, and their single-tensor equivalents."""
_DETACH = torch.ops.aten.detach.default


class Rows(NamedTuple):
    """A gradient that is zero except in some rows. The ids are ascending and unique."""

    ids: Tensor
    values: Tensor


Terms = Sequence[Rows | None]
"""Rows that add up to a gradient. None is zero."""


class Call(NamedTuple):
    """An operator with all its arguments but the first. `kind` is its name, without the suffix of an in-place form."""

    operator: Callable[..., Tensor]
    kind: str
    others: Sequence[Any]
    kwargs: dict[str, Any]

    @property
    def reduces_everything(self) -> bool:
        """Whether a reduction has no dims, and if it is a norm, whether zeros leave it unchanged."""
        if self.kind in NORMS:
            return self.order >= 0 and not any(self.others[1:2])
        return not self.others

    @property
    def order(self) -> float:
        """The order of a norm."""
        return 2 if not self.others or self.others[0] is None else float(self.others[0])


class AbstractRowGradient(Tensor):
    """A gradient that is stored as ids and rows. A subclass says which operations it allows, and handles the others.

    Attributes:
        fill: the value of the rows that are not stored. It is True only in a mask, such as the result of `isfinite`.
    """

    fill = False

    __torch_function__ = _compat.no_torch_function

    @property
    def data(self) -> Tensor:
        """The gradient, detached from the graph."""
        return self.detach()

    @data.setter
    def data(self, data: Tensor) -> None:
        self._assign_data(data)

    def _assign_data(self, data: Tensor) -> None:
        raise NotImplementedError

    def _terms(self) -> Terms:
        raise NotImplementedError

    def _set_terms(self, terms: Terms) -> None:
        raise NotImplementedError

    def _like(self, terms: Terms | None, dtype: torch.dtype) -> Self:
        """Return a gradient of the same table with these terms. Without terms, it is an alias of this one."""
        raise NotImplementedError

    def _allows(self, call: Call, operands: Sequence[Self], of_other_rows: Tensor | None) -> bool:
        """Return whether a call may run on the stored rows. An elementwise one gives the others `of_other_rows`."""
        raise NotImplementedError

    def _reduce(self, call: Call) -> Tensor:
        raise NotImplementedError

    @classmethod
    def _fall_back(cls, operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Handle an operation that cannot run on the stored rows alone."""
        raise NotImplementedError

    @classmethod
    def __torch_dispatch__(
        cls, operator: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        if operator is _DETACH and torch.is_inference_mode_enabled() == args[0].is_inference() and not args[0].fill:
            return cls._like(args[0], None, args[0].dtype)  # This is a fast path: autograd detaches each new `.grad`.
        name, kwargs = name_of(operator), kwargs or {}
        if name in _ONE_BY_ONE and not kwargs and not any(isinstance(one, list) for one in args[1:]):
            return _for_each(operator, *args)
        if args and type(args[0]) is cls and "out" not in kwargs:
            result = cls._on_rows(args[0], Call(operator, name.removesuffix("_"), args[1:], kwargs))
            if result is not None:
                return result
        return cls._fall_back(operator, args, kwargs)

    def _on_rows(self, call: Call) -> Tensor | None:
        """Run an operation on only the stored rows, or return None if that is not possible."""
        kind = call.kind
        if kind in ("detach", "alias"):
            with torch.inference_mode(self.is_inference()):
                return self._result(None, self.dtype, self.fill)
        operands: list[Any] = [self, *(one for one in call.others if isinstance(one, Tensor) and one.ndim)]
        if any(type(one) is not type(self) for one in operands):
            return None
        dtype, fill, probe = self.dtype, False, None
        if kind in ELEMENTWISE:
            probe = self._apply(call, lambda one: torch.full((1, 1), one.fill, dtype=one.dtype, device=one.device))
            dtype = probe.dtype
            fill = dtype is torch.bool and bool(probe)
        keeps_masks = kind in _SEE_OTHER_ROWS or (probe is not None and dtype is torch.bool)
        if (any(one.fill for one in operands) and not keeps_masks) or not self._allows(call, operands, probe):
            return None
        if kind in REDUCTIONS:
            return self._reduce(call)
        terms = self._new_terms(call, operands)
        if terms is None:
            return None
        if kind == name_of(call.operator):
            return self._result(terms, dtype, fill)
        self._set_terms(terms)
        self.fill = fill
        return self

    def _new_terms(self, call: Call, operands: Sequence[Self]) -> Terms | None:
        by_term = list(zip(*map(type(self)._terms, operands), strict=True))  # noqa: SLF001
        if call.kind in ("zero", "new_empty_strided"):
            return [None] * len(by_term)
        if call.kind in ("add", "sub") and len(operands) == 2:
            alpha = call.kwargs.get("alpha", 1) * (1 if call.kind == "add" else -1)
            return [add_rows(first, second, len(self), alpha) for first, second in by_term]
        if call.kind == "copy" and len(operands) == 2:  # Autograd clones with `new_empty_strided` and `copy_`.
            return [add_rows(None, source, len(self)) for _, source in by_term]
        if call.kind not in ELEMENTWISE or not all(_has_ids_of(one, term[0]) for term in by_term for one in term[1:]):
            return None
        return [term[0] and self._map_term(call, term) for term in by_term]

    def _map_term(self, call: Call, term: Sequence[Rows]) -> Rows:
        values = (rows.values for rows in term)
        return Rows(term[0].ids, self._apply(call, lambda _: next(values)))

    def _apply(self, call: Call, as_plain: Callable[[Self], Tensor]) -> Tensor:
        return call.operator(*replaced(type(self), as_plain, [self, *call.others]), **call.kwargs)

    def _result(self, terms: Terms | None, dtype: torch.dtype, fill: bool) -> Self:
        result = self._like(terms, dtype)
        result.fill = fill
        return result

    def _reduce_rows(self, call: Call, rows: Rows | None, *, has_other_rows: bool) -> Tensor:
        """Reduce a term, together with the rows that it does not store."""
        values = torch.full((1, 1), self.fill, dtype=self.dtype, device=self.device)
        if rows is not None and len(rows.ids):
            if has_other_rows and call.kind in _SEE_OTHER_ROWS and not call.others:
                values = torch.cat([rows.values.ravel(), values[0]])
            else:
                values = rows.values
        return call.operator(values, *call.others, **call.kwargs)


def _for_each(
    operator: Callable[..., list[Tensor] | None], tensors: Sequence[Tensor], *others: object
) -> list[Tensor] | None:
    """Run a ``foreach`` operator: once for all plain tensors, and once for each of the rest."""
    plain = [one for one in tensors if type(one) is Tensor]
    name = name_of(operator)
    results = {id(one): _ONE_BY_ONE[name](one, *others) for one in tensors if type(one) is not Tensor}
    if plain and (of_plain := operator(plain, *others)):
        results.update(zip(map(id, plain), of_plain, strict=True))
    if not name.endswith("_"):
        return [results[id(one)] for one in tensors]
    torch.autograd.graph.increment_version(tensors)  # Dispatch runs below autograd, which must learn of the writes.
    return None


def second_derivative_error() -> InvalidArgumentError:
    """Return the error for a loss that depends on the gradient of a keyed or sharded table."""
    return InvalidArgumentError(
        "create_graph: the gradient of a keyed or sharded table cannot be differentiated; take the gradient with "
        "respect to the embedding's output instead, or use a replicated nn.Embedding"
    )


def _has_ids_of(rows: Rows | None, other: Rows | None) -> bool:
    if rows is None or other is None:
        return rows is other
    return rows.ids is other.ids or torch.equal(rows.ids, other.ids)


def add_rows(first: Rows | None, second: Rows | None, num_rows: int, alpha: float = 1) -> Rows | None:
    """Return ``first + alpha * second`` in new memory. `num_rows` is that of their table."""
    if second is not None and alpha != 1:
        second = Rows(second.ids, second.values * alpha)
    if first is not None and second is not None and not first.ids.numel():  # It was zeroed, so skip the sort.
        first = None
    if first is None or second is None:
        only = first or second
        return only and Rows(only.ids, only.values.clone())
    values = torch.cat([first.values.to(second.values), second.values])
    if values.dtype not in SUPPORTED_DTYPES:
        values = values.float()
    ids, values = kernels_on(first.ids).merge_rows(torch.cat([first.ids, second.ids]), values, num_rows)
    return Rows(ids, values.to(second.values))
