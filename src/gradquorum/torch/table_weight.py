"""The weight of an embedding whose table is elsewhere: a parameter with a gradient, but without numbers."""

from __future__ import annotations

import contextlib
from typing import Any, NamedTuple, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch._C import DisableTorchFunctionSubclass as unguarded

from gradquorum.api.internal import tables_of
from gradquorum.api.parameters import Parameters
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.keyed import KeyedRows
from gradquorum.tables.settings import TableSpec, check_ids, check_member
from gradquorum.torch.keyed_gradient import KeyedGradient
from gradquorum.torch.member_weight import NEED_NO_NUMBERS, MemberWeight, find, lost_write, name_of, written_by

DTYPES = {np.dtype("float32"): torch.float32, np.dtype("float64"): torch.float64}
"""PyTorch's name for each dtype that a table can have."""

CONVERSIONS = frozenset({"to", "cpu", "cuda", "float", "double", "half", "bfloat16", "type", "type_as"})
"""Functions that need the numbers of their first argument only."""


class SortedIds(NamedTuple):
    """The `n` ids of a call, grouped by value. One sort serves the lookup, the forward pass and the backward pass."""

    given: NDArray[np.int64]
    """`[n]`, in the caller's order."""
    distinct: NDArray[np.int64]
    """Ascending."""
    places: NDArray[np.int64]
    """`[n]`: ``distinct[places] == given``."""
    order: NDArray[np.int64]
    """`[n]`: the permutation that sorts `given`, stably."""
    starts: NDArray[np.int64]
    """For each distinct id, where its run begins in `order`."""

    @classmethod
    def of(cls, given: NDArray[np.int64], num_rows: int) -> SortedIds:
        """Group a vector of ids from 0 to below `num_rows`; with -1 rows, of any ids."""
        bits = len(given).bit_length()
        largest = num_rows if num_rows >= 0 else max(int(given.max(initial=0)), ~int(given.min(initial=0)))
        lost = max(bits + largest.bit_length() - 63, 0)
        keys = (given >> lost if lost else given) << bits | np.arange(len(given))
        keys.sort()  # sorting ids with their positions in the low bits beats `argsort`
        order = keys & ((1 << bits) - 1)
        ascending = given[order] if lost else keys >> bits
        if lost and (ascending[1:] < ascending[:-1]).any():  # some differ only in the lost bits, which hashes rarely do
            order = order[ascending.argsort(kind="stable")]
            ascending = given[order]
        is_first = np.ones(len(given), bool)
        np.not_equal(ascending[1:], ascending[:-1], out=is_first[1:])
        starts, places = np.flatnonzero(is_first), np.empty_like(given)
        places[order] = is_first.cumsum() - 1
        return cls(given, ascending[starts], places, order, starts)

    def place_of(self, row: int | None) -> int | None:
        """Return where an id is in `distinct`, if it is there."""
        if row is None:
            return None
        place = int(self.distinct.searchsorted(row))
        return place if place < len(self.distinct) and self.distinct[place] == row else None


class AbstractTableWeight(MemberWeight):
    """An empty tensor that stands for a table, and refuses to be computed with.

    Autograd gathers the gradients of the looked-up rows in its `.grad`. So accumulation, `zero_grad`, freezing and
    tying work as for any parameter, and a forward pass without a backward pass leaves nothing behind.

    Attributes:
        table: the table's shape and dtype.
        fetched: ids and their distinct rows, while a block of `fetch` lasts.
    """

    table: TableSpec
    fetched: tuple[SortedIds, NDArray[Any]] | None = None

    def read_rows(self, ids: NDArray[np.int64], draws_missing: bool) -> NDArray[Any]:
        """Return copies of rows. Those that a keyed table lacks are drawn, or zeros."""
        raise NotImplementedError

    def num_rows(self) -> int:
        """Do for this table what `Parameters.num_rows` does."""
        raise NotImplementedError

    def export_rows(self, since: int | None) -> KeyedRows:
        """Do for this table what `Parameters.export_rows` does."""
        raise NotImplementedError

    def assign(self, ids: Any, rows: Any) -> None:
        """Do for this table what `Parameters.assign` does."""
        raise NotImplementedError

    def _convert_to(self, other: AbstractTableWeight) -> bool:
        """Get ready to become another weight, as in `Module.to`. Return False if that is not of the same table."""
        raise NotImplementedError

    def _refusal(self, name: str, is_write: bool) -> InvalidArgumentError:
        """Return the error for a function that needs its numbers."""
        raise NotImplementedError

    def check_may_be_left_out(self, what: str) -> None:
        """Raise if a `state_dict` without the table would pass for a whole one."""

    def check_ids(self, ids: Any) -> NDArray[np.int64]:
        """Return a private copy of ids of any shape, all of which are rows of the table."""
        if getattr(ids, "is_nested", False):
            raise InvalidArgumentError(f"{self.member}: expected ids, got a nested tensor; give its values and offsets")
        return check_ids(self.member, self.table, ids)

    def look_up(self, given: NDArray[np.int64], padding_idx: int | None, draws_missing: bool) -> tuple[SortedIds, Any]:
        """Return checked ids grouped, and their distinct rows as a tensor whose gradient goes to `.grad`."""
        ids, rows = self._find(given.ravel(), draws_missing or not self.table.is_keyed)
        if self.table.is_keyed and (padding := ids.place_of(padding_idx)) is not None:
            rows = rows if self.fetched is None else rows.copy()
            rows[padding] = 0
        return ids, _Rows.apply(self, rows, ids, padding_idx)

    def _find(self, given: NDArray[np.int64], draws_missing: bool) -> tuple[SortedIds, NDArray[Any]]:
        """Take the rows from those that were fetched, if all are there; else look them up."""
        fetched = self.fetched if draws_missing else None
        if fetched is not None and np.array_equal(given, fetched[0].given):
            return fetched
        ids = SortedIds.of(given, self.table.shape[0])
        if not len(given):
            return ids, np.empty((0, self.table.shape[1]), self.table.dtype)
        if fetched is not None and len(known := fetched[0].distinct):
            places = known.searchsorted(ids.distinct)
            if np.array_equal(known.take(places, mode="clip"), ids.distinct):
                return ids, fetched[1].take(places, axis=0)
        return ids, self.read_rows(ids.distinct, draws_missing)

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = name_of(function), kwargs or {}
        with unguarded():
            if name in NEED_NO_NUMBERS or name == "__format__":
                if args and (name.endswith("_like") or name.startswith("new")):
                    args = _dense_like(args[0]), *args[1:]
                return function(*args, **kwargs)
            weight = find(cls, (*args, *kwargs.values()))[0]
            if name in CONVERSIONS:
                result = function(args[0], *map(_dense_like, args[1:]), **kwargs)
                is_new = args[0] is weight and result is not weight and isinstance(result, torch.Tensor)
                return cls._without_numbers(weight, result) if is_new else result
            if name in ("data", "detach"):
                return cls._without_numbers(weight, weight.detach())
            if name == "share_memory_":
                return weight
            if name == "data=" and all(isinstance(one, cls) for one in args) and cls._convert_to(*args):
                return function(*args)
        written = find(cls, [written_by(name, args, kwargs)])
        raise cls._refusal(written[0] if written else weight, name, bool(written))

    def _without_numbers(self, empty: Any) -> Self:
        """Return a conversion or a view of this one as a weight, so that it is not taken for a table of zeros."""
        other: Self = self._make_subclass(type(self), empty.detach(), False)
        other.__dict__.update({name: value for name, value in vars(self).items() if name in self.OWN_ATTRIBUTES})
        other.fetched = None
        return other


class TableWeight(AbstractTableWeight):
    """The weight of a table in `Parameters`.

    Attributes:
        params: where the table is.
        member: its name there.
    """

    OWN_ATTRIBUTES: tuple[str, ...] = ("params", "member", "table", "fetched")

    params: Parameters

    def __new__(cls, params: Parameters, member: str, requires_grad: bool = True) -> TableWeight:
        """Make the weight of a member, after checking that it is a table."""
        table = check_member("name", check_params(params), member)
        if len(table.shape) != 2:
            raise InvalidArgumentError(f"name: expected a table [rows, dim], got {member!r} of {list(table.shape)}")
        self: TableWeight = super().__new__(cls, empty_like_table(table), requires_grad)
        self.params, self.member, self.table, self.fetched = params, member, table, None
        return self

    def current(self) -> contextlib.AbstractContextManager[Parameters]:
        """Return a block for a call of `params`."""
        return contextlib.nullcontext(self.params)

    def read_rows(self, ids: NDArray[np.int64], draws_missing: bool) -> NDArray[Any]:
        with self.current() as params:
            wanted = {self.member: ids}
            return (params.lookup(wanted) if draws_missing else params.lookup(wanted, missing="zeros"))[self.member]

    def num_rows(self) -> int:
        with self.current() as params:
            return params.num_rows(self.member)

    def export_rows(self, since: int | None) -> KeyedRows:
        with self.current() as params:
            return params.export_rows(self.member, since)

    def assign(self, ids: Any, rows: Any) -> None:
        with self.current() as params:
            params.assign(self.member, ids, rows)

    def _convert_to(self, other: AbstractTableWeight) -> bool:
        return other.member == self.member

    def _refusal(self, name: str, is_write: bool) -> InvalidArgumentError:
        if is_write:
            return lost_write(self.member)
        return InvalidArgumentError(
            f"{name}: expected a tensor with numbers, got the weight {self.member!r}, whose table is in Parameters; "
            "call its module with ids, or name the module in make_replica(whole=)"
        )

    def _arguments(self, memo: Any) -> tuple[Any, ...]:
        return self.params, self.member, self.requires_grad

    def __repr__(self) -> str:
        return f"<weight {self.member!r} of shape {list(self.table.shape)}, in Parameters>"


class _Rows(torch.autograd.Function):  # type: ignore[misc]
    """Makes looked-up rows depend on their weight. Their gradient is its sparse one, without the padding row."""

    @staticmethod
    def forward(
        ctx: Any, weight: AbstractTableWeight, rows: NDArray[Any], ids: SortedIds, padding_idx: int | None
    ) -> Any:
        ctx.given = weight.table, weight.device, ids.distinct, ids.place_of(padding_idx)
        return torch.from_numpy(rows)

    @staticmethod
    def backward(ctx: Any, grad: Any) -> tuple[Any, ...]:
        table, device, ids, padding = ctx.given
        if padding is None:
            ids = ids.copy()  # the gradient is its owner's to change
        else:
            ids, grad = np.delete(ids, padding), torch.cat([grad[:padding], grad[padding + 1 :]])
        if table.is_keyed:
            return KeyedGradient(ids, grad.detach().to(device)), None, None, None
        return _as_sparse(ids, grad, table).to(device), None, None, None


def empty_like_table(table: TableSpec) -> Any:
    """Return a tensor without numbers: a sparse one of a table's shape, or `[0, dim]` for a keyed table."""
    rows = torch.empty((0, table.shape[1]), dtype=DTYPES[table.dtype], device="cpu")
    return rows if table.is_keyed else _as_sparse(np.empty(0, np.int64), rows, table)


def _dense_like(argument: Any) -> Any:
    """Return for a table's weight a dense tensor like it, without memory: what is made after it must not be sparse."""
    if not isinstance(argument, AbstractTableWeight):
        return argument
    return torch.empty((), dtype=argument.dtype, device=argument.device).expand(argument.shape)


def _as_sparse(ids: NDArray[np.int64], rows: Any, table: TableSpec) -> Any:
    indices = torch.from_numpy(ids[None])
    return torch.sparse_coo_tensor(indices, rows, table.shape, device="cpu", is_coalesced=True, check_invariants=False)


def check_params(params: Any) -> dict[str, TableSpec]:
    """Return the tables of `Parameters` by member."""
    if not isinstance(params, Parameters):
        raise InvalidArgumentError(f"params: expected gradquorum.Parameters, got {type(params).__name__}")
    return tables_of(params)
