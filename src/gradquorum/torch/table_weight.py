"""The weight of an embedding whose table is in `Parameters`: a parameter with a gradient, but without numbers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch._C import DisableTorchFunctionSubclass as unguarded

from gradquorum.api.internal import tables_of
from gradquorum.api.parameters import Parameters
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.settings import TableSpec, check_ids, check_member
from gradquorum.tables.view import Rows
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
        """Group a vector of ids from 0 to below `num_rows`."""
        bits = len(given).bit_length()
        if bits + num_rows.bit_length() < 64:  # sorting ids with their positions in the low bits beats `argsort`
            keys = given << bits | np.arange(len(given))
            keys.sort()
            ascending, order = keys >> bits, keys & ((1 << bits) - 1)
        else:
            order = given.argsort(kind="stable")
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


class TableWeight(MemberWeight):
    """An empty sparse tensor of a table's shape, which refuses to be computed with.

    Autograd gathers the gradients of the looked-up rows in its `.grad`. So accumulation, `zero_grad`, freezing and
    tying work as for any parameter, and a forward pass without a backward pass leaves nothing behind.

    Attributes:
        params: where the table is.
        member: its name there.
        table: its shape and dtype.
        fetched: ids and their distinct rows, while a block of `fetch` lasts.
    """

    OWN_ATTRIBUTES: tuple[str, ...] = ("params", "member", "table", "fetched")

    params: Parameters
    table: TableSpec
    fetched: tuple[SortedIds, NDArray[Any]] | None

    def __new__(cls, params: Parameters, member: str, requires_grad: bool = True) -> TableWeight:
        """Make the weight of a member, after checking that it is a table."""
        table = check_member("name", check_params(params), member)
        if len(table.shape) != 2:
            raise InvalidArgumentError(f"name: expected a table [rows, dim], got {member!r} of {list(table.shape)}")
        values = torch.empty((0, table.shape[1]), dtype=DTYPES[table.dtype], device="cpu")
        self: TableWeight = super().__new__(cls, _as_sparse(np.empty(0, np.int64), values, table), requires_grad)
        self.params, self.member, self.table, self.fetched = params, member, table, None
        return self

    def read(self, ids: Mapping[str, Any]) -> Rows:
        """Look rows up in `params`."""
        return self.params.lookup(ids)

    def check_ids(self, ids: Any) -> NDArray[np.int64]:
        """Return a private copy of ids of any shape, all of which are rows of the table."""
        if getattr(ids, "is_nested", False):
            raise InvalidArgumentError(f"{self.member}: expected ids, got a nested tensor; give its values and offsets")
        return check_ids(self.member, self.table, ids)

    def look_up(self, given: NDArray[np.int64], padding_idx: int | None) -> tuple[SortedIds, Any]:
        """Return checked ids grouped, and their distinct rows as a tensor whose gradient goes to `.grad`."""
        ids, rows = self._find(given.ravel())
        return ids, _Rows.apply(self, rows, ids, padding_idx)

    def _find(self, given: NDArray[np.int64]) -> tuple[SortedIds, NDArray[Any]]:
        """Take the rows from those that were fetched, if all are there; else look them up."""
        fetched = self.fetched
        if fetched is not None and np.array_equal(given, fetched[0].given):
            return fetched
        ids = SortedIds.of(given, self.table.shape[0])
        if not len(given):
            return ids, np.empty((0, self.table.shape[1]), self.table.dtype)
        if fetched is not None and len(known := fetched[0].distinct):
            places = known.searchsorted(ids.distinct)
            if np.array_equal(known.take(places, mode="clip"), ids.distinct):
                return ids, fetched[1].take(places, axis=0)
        return ids, self.read({self.member: ids.distinct})[self.member]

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
            if name == "data=" and all(isinstance(one, cls) and one.member == weight.member for one in args):
                return function(*args)  # as in `Module.to`
        if written := find(cls, [written_by(name, args, kwargs)]):
            raise lost_write(written[0].member)
        raise InvalidArgumentError(
            f"{name}: expected a tensor with numbers, got the weight {weight.member!r}, whose table is in Parameters; "
            "call its module with ids, or name the module in make_replica(whole=)"
        )

    def _without_numbers(self, empty: Any) -> TableWeight:
        """Return a conversion or a view of this one as a weight, so that it is not taken for a table of zeros."""
        other: TableWeight = self._make_subclass(TableWeight, empty.detach(), False)
        other.params, other.member, other.table, other.fetched = self.params, self.member, self.table, None
        return other

    def _arguments(self, memo: Any) -> tuple[Any, ...]:
        return self.params, self.member, self.requires_grad

    def __repr__(self) -> str:
        return f"<weight {self.member!r} of shape {list(self.table.shape)}, in Parameters>"


class _Rows(torch.autograd.Function):  # type: ignore[misc]
    """Makes looked-up rows depend on their weight. Their gradient is its sparse one, without the padding row."""

    @staticmethod
    def forward(ctx: Any, weight: TableWeight, rows: NDArray[Any], ids: SortedIds, padding_idx: int | None) -> Any:
        ctx.given = weight.table, weight.device, ids.distinct, ids.place_of(padding_idx)
        return torch.from_numpy(rows)

    @staticmethod
    def backward(ctx: Any, grad: Any) -> tuple[Any, ...]:
        table, device, ids, padding = ctx.given
        if padding is None:
            ids = ids.copy()  # the gradient is its owner's to change
        else:
            ids, grad = np.delete(ids, padding), torch.cat([grad[:padding], grad[padding + 1 :]])
        return _as_sparse(ids, grad, table).to(device), None, None, None


def _dense_like(argument: Any) -> Any:
    """Return for a table's weight a dense tensor like it, without memory: what is made after it must not be sparse."""
    if not isinstance(argument, TableWeight):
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
