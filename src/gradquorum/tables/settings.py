"""Validation of the arguments of `Parameters`. Everything behind it assumes good input."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Set, ValuesView
from typing import Annotated, Any, Literal, NamedTuple

import numpy as np
from msgspec import Meta, Struct, structs
from numpy.typing import NDArray

from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError
from gradquorum.core.inputs.arguments import check_count
from gradquorum.core.inputs.arrays import as_index_vector, as_values
from gradquorum.core.inputs.frameworks import is_torch
from gradquorum.core.inputs.specs import DenseSpec, Options, SparseSpec
from gradquorum.tables.initializers import DISTRIBUTIONS, Initializer
from gradquorum.tables.optimizers import RowOptimizer


class TableSpec(NamedTuple):
    """The shape, `[rows, *row]`, and dtype of a member's table. A keyed one has -1 rows."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]

    @property
    def is_keyed(self) -> bool:
        """Whether any 64 bits are an id."""
        return self.shape[0] < 0


class Keying(Struct, frozen=True):
    """The settings of a keyed table. Checkpoints store them, so the names of the fields are file format."""

    distribution: Literal["Uniform", "Normal"] | None
    """Of absent rows; None for zeros."""
    arguments: tuple[float, float]
    seed: int
    member: str
    """With the seed, it decides what is drawn."""
    admit_after: Annotated[int, Meta(ge=1)]
    evict_after: Annotated[int, Meta(ge=1, le=2**63 - 1)] | None

    @classmethod
    def of(cls, init: Any, seed: int, member: str, admit_after: Any, evict_after: Any) -> Keying:
        """Check a user's arguments."""
        if init is not None and type(init) not in DISTRIBUTIONS:
            raise InvalidArgumentError(
                "init: expected None, gq.init.Uniform(low, high) or gq.init.Normal(mean, std) for a keyed table, got "
                f"{type(init).__name__}{f' for {member!r}' if member else ''}; to begin with given rows, assign them"
            )
        kind: Any = None if init is None else type(init).__name__
        first, second = (0.0, 0.0) if init is None else map(float, structs.astuple(init))
        evict_after = None if evict_after is None else check_count("evict_after", evict_after, or_none=True)
        return cls(kind, (first, second), seed, member, check_count("admit_after", admit_after), evict_after)


class Settings(NamedTuple):
    """The validated settings of a `Parameters`. The mappings are by member, in the group's order."""

    tables: dict[str, TableSpec]
    optimizers: dict[str, RowOptimizer]
    max_norm: float | None
    folder: str | None
    """That of `checkpoint=`."""
    options: Options
    """Those of the group: its engine and threads step the tables, too."""
    keyings: Mapping[str, Keying] = {}


Init = Initializer | NDArray[Any] | None


def check_tables(members: Mapping[str, SparseSpec | DenseSpec]) -> dict[str, TableSpec]:
    """Return the table of each member of a group."""
    for name, member in members.items():
        if not member.shape or None in member.shape[member.keyed :]:
            raise InvalidArgumentError(
                f"group: {name}: expected a shape whose sizes are all known, got {member.describe()}; give its spec "
                "the shape of the table, (1,) for a single number; or (None, dim) and keyed=True"
            )
        if member.dtype not in (np.float32, np.float64):
            raise InvalidDTypeError(
                f"group: {name}: expected float32 or float64, got {member.dtype.name}; update a table of another dtype "
                "with a function of your own"
            )
    return {
        name: TableSpec(tuple([-1 if size is None else size for size in member.shape]), member.dtype)
        for name, member in members.items()
    }


def check_optimizers(tables: Mapping[str, TableSpec], optimizer: Any) -> dict[str, RowOptimizer]:
    """Return the optimizer of each member, from one for all or a mapping."""
    found = _by_member("optimizer", tables, optimizer)
    for name, one in found.items():
        if not isinstance(one, RowOptimizer) or type(one) is RowOptimizer:
            raise InvalidArgumentError(
                f"optimizer: expected one of gradquorum.optim for {name!r}, such as gq.optim.Adagrad(0.05), got {one!r}"
            )
    return found


def check_inits(tables: Mapping[str, TableSpec], init: Any) -> dict[str, Init]:
    """Return the initial values of each member that is not keyed, from one argument for all or a mapping."""
    found = {name: one for name, one in _by_member("init", tables, init).items() if not tables[name].is_keyed}
    for name, one in found.items():
        if one is None or (isinstance(one, Initializer) and type(one) is not Initializer):
            continue
        if callable(one) or isinstance(one, (str, Initializer)):
            raise InvalidArgumentError(
                f"init: expected None, an array, gq.init.Uniform(low, high) or gq.init.Normal(mean, std) for {name!r}, "
                f"got {one!r}"
            )
        found[name] = check_rows(f"init[{name!r}]", tables[name].shape, tables[name].dtype, one)
    return found


def check_keyings(
    tables: Mapping[str, TableSpec], init: Any, seed: int, admit_after: Any, evict_after: Any
) -> dict[str, Keying]:
    """Return the settings of each keyed member, from arguments for all or mappings. An `init` may be all of them."""
    keyed = [name for name, table in tables.items() if table.is_keyed]
    for what, given, default in ("admit_after", admit_after, 1), ("evict_after", evict_after, None):
        if not set(given) <= set(keyed) if isinstance(given, Mapping) else not keyed and given != default:
            raise InvalidArgumentError(
                f"{what}: expected it only for keyed members, which are {keyed}, got {given!r}; make the member with "
                "SparseSpec(dtype, (None, dim), keyed=True)"
            )
    inits, evicts = _by_member("init", tables, init), _by_member("evict_after", tables, evict_after)
    admits = (
        {**dict.fromkeys(keyed, 1), **admit_after}
        if isinstance(admit_after, Mapping)
        else dict.fromkeys(keyed, admit_after)
    )
    return {
        name: one if isinstance(one := inits[name], Keying) else Keying.of(one, seed, name, admits[name], evicts[name])
        for name in keyed
    }


def _by_member(what: str, tables: Mapping[str, TableSpec], given: Any) -> dict[str, Any]:
    if not isinstance(given, Mapping):
        return dict.fromkeys(tables, given)
    for name in given:
        check_member(what, tables, name)
    return {name: given.get(name) for name in tables}


def check_member(what: str, tables: Mapping[str, TableSpec], name: Any) -> TableSpec:
    """Return the table of a member."""
    if not isinstance(name, str) or name not in tables:
        raise InvalidArgumentError(f"{what}: expected a member of the group, one of {list(tables)}, got {name!r}")
    return tables[name]


def check_keyed(what: str, tables: Mapping[str, TableSpec], name: str, cure: str) -> TableSpec:
    """Return the table of a keyed member. `cure` says what to do for any other."""
    table = check_member(what, tables, name)
    if not table.is_keyed:
        raise InvalidArgumentError(f"{what}: expected a keyed member, got {name!r}; {cure}")
    return table


def check_wanted(what: str, table: TableSpec, ids: Any) -> NDArray[np.int64] | None:
    """Do what `check_ids` does, but let None stand for all rows of a table that has a size."""
    if ids is None and table.is_keyed:
        raise InvalidArgumentError(f"{what}: expected ids for a keyed member, which has no size; see export_rows")
    return None if ids is None else check_ids(what, table, ids)


def check_ids(what: str, table: TableSpec, ids: Any) -> NDArray[np.int64]:
    """Return a private copy of ids of any shape, all of which are rows of the table."""
    is_keyed = table.is_keyed
    try:
        found = as_index_vector(ids, keyed=is_keyed)
    except InvalidArgumentError as error:
        if is_keyed and isinstance(ids, str):
            raise type(error)(f"{what}: {error}; turn strings into ids with gradquorum.string_ids") from None
        raise type(error)(f"{what}: {error}") from None
    if (
        found.size and not is_keyed and found.view(np.uint64).max() >= table.shape[0]
    ):  # unsigned, negative ones are large
        place = np.argwhere((found < 0) | (found >= table.shape[0]))[0]
        raise InvalidArgumentError(
            f"{what}: expected ids from 0 to {table.shape[0] - 1}, got {found[tuple(place)]} at {place.tolist()}; map "
            "the ids to the rows of the table, or declare more rows; with SparseSpec(..., keyed=True) any id will do"
        )
    return found


def listed(ids: object) -> object:
    """Return a set, a dict's view or an iterator as a list. This is for calls in which the order does not matter."""
    if isinstance(ids, Set | ValuesView | Iterator):
        return list(ids)
    return ids


def check_rows(
    what: str, shape: tuple[int, ...], dtype: np.dtype[Any], rows: Any, *, casts: bool = False
) -> NDArray[Any]:
    """Return values as an array of that shape and dtype, which may be the caller's."""
    array, _ = as_values(what, rows.detach() if is_torch(rows) else rows, dtype, convert_arrays=casts)
    if array.shape != shape and not (array.shape == (0,) and shape[0] == 0):
        raise InvalidArgumentError(f"{what}: expected values of shape {list(shape)}, got {list(array.shape)}")
    return array.reshape(shape)


def check_folder(what: str, folder: Any) -> str:
    """Return the absolute path of a folder, which need not be there."""
    path = os.fsdecode(folder) if isinstance(folder, (str, bytes, os.PathLike)) else ""
    if not path or "\0" in path:
        raise InvalidArgumentError(f"{what}: expected the path of a folder, got {folder!r}")
    return os.path.abspath(path)
