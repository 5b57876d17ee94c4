"""The weight of an embedding whose table is in `Parameters`: a parameter with a gradient, but without numbers."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.api.internal import tables_of
from gradquorum.api.parameters import Parameters
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.settings import TableSpec, check_ids, check_member

DTYPES = {np.dtype("float32"): torch.float32, np.dtype("float64"): torch.float64}
"""PyTorch's name for each dtype that a table can have."""

_ALLOWED = frozenset(
    {"size", "dim", "numel", "nelement", "element_size", "__len__", "is_floating_point", "is_complex", "get_device"}
    | {"requires_grad_", "register_hook", "register_post_accumulate_grad_hook", "grad", "backward", "__set__"}
    | {"__format__", "__dir__"}
    | {"to", "cpu", "cuda", "float", "double", "_has_compatible_shallow_copy_type"}  # for `Module.to` and its kin
)
"""Functions that need no numbers of the weight."""
_VIEWS = frozenset({"data", "T", "mT", "H", "mH", "real"})
"""Attributes that do."""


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


class TableWeight(torch.nn.Parameter):  # type: ignore[misc]
    """An empty sparse tensor of a table's shape, which refuses to be computed with.

    Autograd gathers the gradients of the looked-up rows in its `.grad`. So accumulation, `zero_grad`, freezing and
    tying work as for any parameter, and a forward pass without a backward pass leaves nothing behind.

    Attributes:
        params: where the table is.
        member: its name there.
        table: its shape and dtype.
        fetched: ids and their distinct rows, while a block of `fetch` lasts.
    """

    params: Parameters
    member: str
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
        return ids, self.params.lookup({self.member: ids.distinct})[self.member]

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = function.__name__
        if name == "__get__":
            name = getattr(function.__self__, "__name__", "")
            is_allowed = name not in _VIEWS
        else:
            is_allowed = name in _ALLOWED
        if not is_allowed:
            member = next((f" {one.member!r}" for one in args if isinstance(one, cls)), "")
            raise InvalidArgumentError(
                f"{name}: expected a tensor with numbers, got the weight{member}, whose table is in Parameters; call "
                "its module with ids, or name the module in make_replica(whole=)"
            )
        return super().__torch_function__(function, types, args, kwargs or {})

    def __reduce_ex__(self, protocol: Any) -> tuple[object, ...]:
        return type(self), (self.params, self.member, self.requires_grad)

    def __deepcopy__(self, memo: Any) -> TableWeight:
        return type(self)(self.params, self.member, self.requires_grad)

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


def _as_sparse(ids: NDArray[np.int64], rows: Any, table: TableSpec) -> Any:
    indices = torch.from_numpy(ids[None])
    return torch.sparse_coo_tensor(indices, rows, table.shape, device="cpu", is_coalesced=True, check_invariants=False)


def check_params(params: Any) -> dict[str, TableSpec]:
    """Return the tables of `Parameters` by member."""
    if not isinstance(params, Parameters):
        raise InvalidArgumentError(f"params: expected gradquorum.Parameters, got {type(params).__name__}")
    return tables_of(params)
