"""Placeholder weights, for embeddings whose rows are stored outside PyTorch. They have a gradient, but no values."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, NoReturn, Self

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.records import IdGroups
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.keyed import KeyedRows
from gradquorum.tables.settings import TableSpec, check_ids
from gradquorum.torch import _compat
from gradquorum.torch._compat import unguarded
from gradquorum.torch.bags import Bags, sum_bags_backward
from gradquorum.torch.tensors import DTYPES, as_sparse, not_compiled, take_saved
from gradquorum.torch.weights.base import NEED_NO_VALUES, MemberWeight, find, name_of, written_by
from gradquorum.torch.weights.gradients import KeyedGradient
from gradquorum.torch.weights.row_operations import second_derivative_error

CONVERSIONS = frozenset({"to", "cpu", "cuda", "float", "double", "half", "bfloat16", "type", "type_as"})
"""The tensor methods that convert a dtype or device. They accept a placeholder as `self` or as an argument."""


class Fetched(NamedTuple):
    """The rows that `gradquorum.torch.fetch` has prefetched for `ids`."""

    ids: NDArray[np.int64]
    groups: IdGroups
    """The positions in `ids`, grouped by id. `groups.distinct` holds the sorted unique ids."""
    rows: NDArray[Any]
    """One row for each unique id."""


class AbstractTableWeight(MemberWeight):
    """An empty placeholder tensor for a table. Computing with it raises an error.

    Autograd accumulates the gradients of the looked-up rows in its `.grad`. So accumulation, `zero_grad`, freezing and
    weight tying work as for any parameter, and a forward pass without a backward pass leaves no state behind.

    Attributes:
        table: the table's shape and dtype.
        fetched: the prefetched ids and rows inside ``with fetch(...)``, and None otherwise.
    """

    table: TableSpec
    fetched: Fetched | None = None

    def read_rows(self, ids: NDArray[np.int64], initialize_missing: bool) -> NDArray[Any]:
        """Return copies of the rows of `ids`.

        For an id that is absent from a keyed table, return its initial values, or zeros if not `initialize_missing`.
        """
        raise NotImplementedError

    def num_rows(self) -> int:
        """Return the number of rows. See `Parameters.num_rows`."""
        raise NotImplementedError

    def export_rows(self, since: int | None) -> KeyedRows:
        """Return the ids and their rows. See `Parameters.export_rows`."""
        raise NotImplementedError

    def assign(self, ids: Any, rows: Any) -> None:
        """Set the rows of some ids. See `Parameters.assign`."""
        raise NotImplementedError

    def contains(self, ids: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return for each id whether it has a row. See `Parameters.contains`."""
        raise NotImplementedError

    def remove(self, ids: NDArray[np.int64]) -> None:
        """Remove ids from the table. See `Parameters.remove`."""
        raise NotImplementedError

    def _convert_to(self, other: AbstractTableWeight) -> bool:
        """Prepare for ``self.data = other``, which `Module.to` runs. Return False if `other` is for another table."""
        raise NotImplementedError

    def _no_values_error(self, name: str, is_write: bool) -> InvalidArgumentError:
        """Return the error for a function that needs the table's values."""
        raise NotImplementedError

    def check_is_readable(self, what: str) -> None:
        """Do nothing. `state_dict` and `load_state_dict` call this first; a subclass may raise."""

    def entries(self) -> dict[str, torch.Tensor]:
        """Return a read-only table's entries in a `state_dict`, under the keys that an ordinary model has for them."""
        raise NotImplementedError

    def check_load(self, state: Mapping[str, object], prefix: str, missing: list[str], unexpected: list[str]) -> None:
        """Do what `load_state_dict` can do for a read-only table: report its keys, and raise if it would change."""
        raise NotImplementedError

    def check_ids(self, ids: Any) -> NDArray[np.int64]:
        """Validate ids of any shape against the table, and return a copy."""
        if getattr(ids, "is_nested", False):
            raise InvalidArgumentError(f"{self.member}: expected ids, got a nested tensor; pass its values and offsets")
        is_plain = type(ids) is torch.Tensor and ids.is_cpu and ids.layout is torch.strided
        if is_plain and ids.dtype is torch.int64 and not _compat.are_transforms_active():  # This is a fast path.
            found: NDArray[np.int64] = ids.numpy().copy()
            if self.table.is_keyed or np.maximum.reduce(found.view(np.uint64), None, initial=0) < self.table.shape[0]:
                return found
        return check_ids(self.member, self.table, ids)

    def look_up(
        self, ids: NDArray[np.int64], padding_idx: int | None, initialize_missing: bool, *, per_id: bool = False
    ) -> tuple[IdGroups, Any]:
        """Group equal ids, and return the groups and a tensor with one row per group, or with `per_id`, per id.

        The ids must already be validated. The tensor's gradient is accumulated in this weight's `.grad`.
        """
        groups, rows = self._find(ids.ravel(), initialize_missing or not self.table.is_keyed)
        padding = groups.place_of(padding_idx)
        if self.table.is_keyed and padding is not None:
            rows = rows if self.fetched is None else rows.copy()
            rows[padding] = 0
        # Only `torch.func` needs the slow setup in `_Rows.apply`.
        record: Callable[..., torch.Tensor] = _Rows.apply
        if not _compat.are_transforms_active():
            record = super(torch.autograd.Function, _Rows).apply
        return groups, record(self, rows, groups, padding, ids.shape if per_id else None)

    def gradient_maker(self) -> Callable[[NDArray[np.int64], torch.Tensor], torch.Tensor]:
        """Return a function that turns ids and rows into a gradient. It stays valid if this weight is swapped."""
        return functools.partial(_as_gradient, self.table, self.device)

    def _find(self, ids: NDArray[np.int64], initialize_missing: bool) -> tuple[IdGroups, NDArray[Any]]:
        """Group the ids and return the unique ids' rows. Use the prefetched rows if they include every id."""
        fetched = self.fetched if initialize_missing else None
        if fetched is not None and np.array_equal(ids, fetched.ids):
            return fetched.groups, fetched.rows
        groups = get_engine().group_ids(ids)
        if not len(ids):
            return groups, np.empty((0, self.table.shape[1]), self.table.dtype)
        if fetched is not None:
            rows = pick_rows(fetched.groups.distinct, fetched.rows, groups.distinct)
            if rows is not None:
                return groups, rows
        return groups, self.read_rows(groups.distinct, initialize_missing)

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = name_of(function), kwargs or {}
        with unguarded():
            if name in NEED_NO_VALUES or name == "__format__":
                if args and (name.endswith("_like") or name.startswith("new")):
                    args = _dense_like(args[0]), *args[1:]
                return function(*args, **kwargs)
            weight = find(cls, (*args, *kwargs.values()))[0]
            if name in CONVERSIONS:
                result = function(args[0], *map(_dense_like, args[1:]), **kwargs)
                is_new = args[0] is weight and result is not weight and isinstance(result, torch.Tensor)
                return cls._without_values(weight, result) if is_new else result
            if name in ("data", "detach"):
                return cls._without_values(weight, weight.detach())
            if name == "share_memory_":
                return weight
            if name == "data=" and all(isinstance(one, cls) for one in args) and cls._convert_to(*args):
                return function(*args)
        written = find(cls, [written_by(name, args, kwargs)])
        raise cls._no_values_error(written[0] if written else weight, name, bool(written))

    def _without_values(self, empty: Any) -> Self:
        """Turn `empty`, the result of a method such as `to` or `detach`, into another placeholder.

        If it stayed a plain tensor, computing with it would raise no error, and the table would seem to hold zeros.
        """
        other: Self = _compat.make_subclass(type(self), empty.detach(), False)
        other.__dict__.update({name: value for name, value in vars(self).items() if name in self.OWN_ATTRIBUTES})
        other.fetched = None
        return other


class _Rows(torch.autograd.Function):
    """Connects looked-up rows to their weight in the graph. The weight's sparse gradient omits the padding row."""

    @staticmethod
    def forward(
        ctx: Any,
        weight: AbstractTableWeight,
        rows: NDArray[Any],
        groups: IdGroups,
        padding: int | None,
        shape: tuple[int, ...] | None,
    ) -> Any:
        ctx.saved = weight.gradient_maker(), groups, padding, shape
        ctx.set_materialize_grads(False)
        if shape is not None:
            # A reshaped tensor would be a view, which autograd forbids the caller to modify in place.
            rows = get_engine().gather_rows(np.ascontiguousarray(rows), groups.places, torch.get_num_threads())
            rows = rows.reshape(*shape, rows.shape[1])
        return torch.from_numpy(rows)

    @staticmethod
    @not_compiled
    def backward(ctx: Any, grad: Any) -> tuple[Any, ...]:
        make_gradient, groups, padding, shape = take_saved(ctx)
        if grad is None:
            return None, None, None, None, None
        ids = groups.distinct
        if shape is not None:
            picks = Bags(groups.places, None)
            grad = sum_bags_backward(grad, picks.transposed(groups), picks)
        if padding is None:
            ids = ids.copy()  # The user may modify the gradient in place.
        else:
            ids, grad = np.delete(ids, padding), torch.cat([grad[:padding], grad[padding + 1 :]])
        gradient = make_gradient(ids, grad)
        if grad.requires_grad and torch.is_grad_enabled() and not gradient.requires_grad:
            gradient = _OnceDifferentiable.apply(grad, [gradient])
        return gradient, None, None, None, None


class _OnceDifferentiable(torch.autograd.Function):
    """Keeps a gradient from ``create_graph=True`` in the graph, so that differentiating it raises."""

    @staticmethod
    def forward(ctx: Any, rows: torch.Tensor, boxed: list[torch.Tensor]) -> torch.Tensor:
        return boxed[0]

    @staticmethod
    def backward(ctx: Any, *_: torch.Tensor) -> NoReturn:
        raise second_derivative_error()


def _as_gradient(table: TableSpec, device: torch.device, ids: NDArray[np.int64], rows: torch.Tensor) -> torch.Tensor:
    if table.is_keyed:
        return KeyedGradient(ids, rows.detach().to(device))
    return as_sparse(ids, rows, table.shape).to(device)


def pick_rows(known: NDArray[np.int64], rows: NDArray[Any], ids: NDArray[np.int64]) -> NDArray[Any] | None:
    """Return copies of the rows of `ids`, given the rows of the sorted `known` ids. Return None if one is missing."""
    places = known.searchsorted(ids)
    if len(known) and np.array_equal(known.take(places, mode="clip"), ids):
        picked: NDArray[Any] = rows.take(places, axis=0)
        return picked
    return None


def empty_like_table(table: TableSpec) -> Any:
    """Return an empty tensor: a sparse tensor of the table's shape, or `[0, dim]` for a keyed table."""
    rows = torch.empty((0, table.shape[1]), dtype=DTYPES[table.dtype], device="cpu")
    return rows if table.is_keyed else as_sparse(np.empty(0, np.int64), rows, table.shape)


def _dense_like(argument: Any) -> Any:
    """Replace a table weight by a scalar expanded to its shape, so that `zeros_like` etc. give dense results."""
    if not isinstance(argument, AbstractTableWeight):
        return argument
    return torch.empty((), dtype=argument.dtype, device=argument.device).expand(argument.shape)
