"""Validation of the arguments of `Parameters`. The code that runs afterwards assumes valid input.

In the functions here, `what` is the argument or method name that an error message starts with.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Set, ValuesView
from typing import Annotated, Any, Literal, NamedTuple

import numpy as np
from msgspec import Meta, Struct, structs
from numpy.typing import NDArray

from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError, show
from gradquorum.core.inputs.arguments import check_count
from gradquorum.core.inputs.arrays import as_index_vector, as_values
from gradquorum.core.inputs.frameworks import is_torch
from gradquorum.core.inputs.plain import in_range
from gradquorum.core.inputs.specs import DenseSpec, Options, SparseSpec
from gradquorum.tables.initializers import DISTRIBUTIONS, Initializer
from gradquorum.tables.optimizers import RowOptimizer


class TableSpec(NamedTuple):
    """The shape and dtype of a member's table. `shape[0]` is the number of rows, or -1 for a keyed table."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]

    @property
    def is_keyed(self) -> bool:
        """Whether the table is keyed, so that any 64-bit integer is a valid id."""
        return self.shape[0] < 0


class Keying(Struct, frozen=True):
    """The settings of a keyed table. Checkpoints store them, so the field names are part of the file format."""

    distribution: Literal["Uniform", "Normal"] | None
    """The distribution of initial rows, or None for zeros."""
    arguments: tuple[float, float]
    """The distribution's arguments: `(low, high)` or `(mean, std)`."""
    seed: int
    member: str
    """The member's name. Together with the seed, it determines the initial values."""
    admit_after: Annotated[int, Meta(ge=1)]
    """An id gets a row once it has appeared in this many updates."""
    evict_after: Annotated[int, Meta(ge=1, le=2**63 - 1)] | None
    """An id is removed once it has been absent from this many consecutive updates. None means never."""

    @classmethod
    def of(cls, init: Any, seed: int, member: str, admit_after: Any, evict_after: Any) -> Keying:
        """Validate a user's arguments and return the settings."""
        if init is not None and type(init) not in DISTRIBUTIONS:
            raise InvalidArgumentError(
                "init: expected None, gq.init.Uniform(low, high) or gq.init.Normal(mean, std) for a keyed table, got "
                f"{type(init).__name__}{f' for {member!r}' if member else ''}; to start from existing rows, call assign"
            )
        kind: Any = None if init is None else type(init).__name__
        first, second = (0.0, 0.0) if init is None else map(float, structs.astuple(init))
        evict_after = None if evict_after is None else check_count("evict_after", evict_after, or_none=True)
        return cls(kind, (first, second), seed, member, check_count("admit_after", admit_after), evict_after)


class Settings(NamedTuple):
    """The validated settings of `Parameters`. Each dict maps member names to values, in the group's order."""

    tables: dict[str, TableSpec]
    optimizers: dict[str, RowOptimizer]
    max_norm: float | None
    folder: str | None
    """The folder that was passed as `checkpoint=`."""
    options: Options
    """The group's options. They also set the engine (C++ or NumPy) and the number of threads for table updates."""
    keyings: Mapping[str, Keying] = {}
    """The settings of each keyed table."""


Init = Initializer | NDArray[Any] | None
InitialRows = Mapping[str, Callable[[], tuple[NDArray[np.int64], NDArray[Any]]]]
"""Valid ids and rows that overwrite a member's initial values. They are functions, so a resumed run copies nothing."""


class InitWithRows(dict[str, object]):
    """An `init` mapping from our PyTorch code, with rows that must be written before a worker can attach."""

    def __init__(self, init: Mapping[str, object], rows: InitialRows) -> None:
        super().__init__(init)
        self.rows = rows


def check_tables(members: Mapping[str, SparseSpec | DenseSpec]) -> dict[str, TableSpec]:
    """Validate the members of a group, and return the table spec of each."""
    for name, member in members.items():
        # Slicing from `member.keyed` (0 or 1) skips a keyed table's number of rows, which is always None.
        if not member.shape or None in member.shape[member.keyed :]:
            raise InvalidArgumentError(
                f"group: {name}: expected a shape whose sizes are all known, got {member.describe()}; pass the table's "
                "full shape to its spec, such as (1,) for a scalar, or pass (None, dim) and keyed=True"
            )
        if member.dtype not in (np.float32, np.float64):
            raise InvalidDTypeError(
                f"group: {name}: expected float32 or float64, got {member.dtype.name}; for other dtypes, write your "
                "own update function"
            )
    return {
        name: TableSpec(tuple([-1 if size is None else size for size in member.shape]), member.dtype)
        for name, member in members.items()
    }


def check_optimizers(tables: Mapping[str, TableSpec], optimizer: Any) -> dict[str, RowOptimizer]:
    """Return the optimizer of each member, given one optimizer for all members or a mapping by name."""
    found = _by_member("optimizer", tables, optimizer)
    for name, one in found.items():
        if not isinstance(one, RowOptimizer) or type(one) is RowOptimizer:
            raise InvalidArgumentError(
                f"optimizer: expected an optimizer from gradquorum.optim for {name!r}, such as gq.optim.Adagrad(0.05), "
                f"got {show(one)}"
            )
    return found


def check_inits(tables: Mapping[str, TableSpec], init: Any) -> dict[str, Init]:
    """Return the initial values of each member that is not keyed, given one `init` for all or a mapping by name."""
    found = {name: one for name, one in _by_member("init", tables, init).items() if not tables[name].is_keyed}
    for name, one in found.items():
        if one is None or (isinstance(one, Initializer) and type(one) is not Initializer):
            continue
        if callable(one) or isinstance(one, (str, Initializer)):
            raise InvalidArgumentError(
                f"init: expected None, an array, gq.init.Uniform(low, high) or gq.init.Normal(mean, std) for {name!r}, "
                f"got {show(one)}"
            )
        found[name] = check_rows(f"init[{name!r}]", tables[name].shape, tables[name].dtype, one)
    return found


def check_keyings(
    tables: Mapping[str, TableSpec], init: Any, seed: int, admit_after: Any, evict_after: Any
) -> dict[str, Keying]:
    """Return the settings of each keyed member.

    Our PyTorch code may pass a member's complete settings, a `Keying`, as its `init`. That `Keying` is used unchanged.
    """
    keyed = [name for name, table in tables.items() if table.is_keyed]
    for what, given, default in ("admit_after", admit_after, 1), ("evict_after", evict_after, None):
        if not set(given) <= set(keyed) if isinstance(given, Mapping) else not keyed and given != default:
            raise InvalidArgumentError(
                f"{what} applies only to keyed members, which are {keyed}, got {show(given)}; create the member with "
                "SparseSpec(dtype, (None, dim), keyed=True)"
            )
    inits, evicts = _by_member("init", tables, init), _by_member("evict_after", tables, evict_after)
    given_admits = admit_after if isinstance(admit_after, Mapping) else dict.fromkeys(keyed, admit_after)
    admits = {**dict.fromkeys(keyed, 1), **given_admits}
    return {
        name: one if isinstance(one := inits[name], Keying) else Keying.of(one, seed, name, admits[name], evicts[name])
        for name in keyed
    }


def _by_member(what: str, tables: Mapping[str, TableSpec], given: Any) -> dict[str, Any]:
    """Return a value for each member, given one value for all members or a mapping. Omitted members get None."""
    if not isinstance(given, Mapping):
        return dict.fromkeys(tables, given)
    for name in given:
        check_member(what, tables, name)
    return {name: given.get(name) for name in tables}


def check_member(what: str, tables: Mapping[str, TableSpec], name: Any) -> TableSpec:
    """Validate a member's name and return its table spec."""
    if not isinstance(name, str) or name not in tables:
        raise InvalidArgumentError(f"{what}: expected a member of the group, one of {list(tables)}, got {show(name)}")
    return tables[name]


def check_keyed(what: str, tables: Mapping[str, TableSpec], name: str, cure: str) -> TableSpec:
    """Return the table spec of a keyed member. For any other member, raise an error with the advice `cure`."""
    table = check_member(what, tables, name)
    if not table.is_keyed:
        raise InvalidArgumentError(f"{what}: expected a keyed member, got {name!r}; {cure}")
    return table


def check_wanted(what: str, table: TableSpec, ids: Any) -> NDArray[np.int64] | None:
    """Validate ids like `check_ids`, but also accept None for all rows. A keyed table rejects None."""
    if ids is None and table.is_keyed:
        raise InvalidArgumentError(
            f"{what}: a keyed member has no fixed size, so ids are required; to read all rows, use export_rows"
        )
    return None if ids is None else check_ids(what, table, ids)


def check_ids(what: str, table: TableSpec, ids: Any) -> NDArray[np.int64]:
    """Check that ids of any shape are in range for the table, and return a private copy."""
    is_keyed = table.is_keyed
    try:
        found = as_index_vector(ids, keyed=is_keyed)
    except InvalidArgumentError as error:
        raise type(error)(f"{what}: {error}") from None
    if not is_keyed and not in_range(found.ravel(), table.shape[0]):
        place = np.argwhere((found < 0) | (found >= table.shape[0]))[0]
        raise InvalidArgumentError(
            f"{what}: expected ids from 0 to {table.shape[0] - 1}, got {found[tuple(place)]} at {place.tolist()}; map "
            "the ids to the rows of the table, or declare more rows; with SparseSpec(..., keyed=True) or a "
            "KeyedEmbedding, any id is valid"
        )
    return found


def listed(ids: object) -> object:
    """Convert a set, a dict view or an iterator to a list. Use this only where the order of the ids is irrelevant."""
    if isinstance(ids, Set | ValuesView | Iterator):
        return list(ids)
    return ids


def check_rows(
    what: str, shape: tuple[int, ...], dtype: np.dtype[Any], rows: Any, *, casts: bool = False
) -> NDArray[Any]:
    """Validate rows and return them as an array of this shape and dtype. The array may share the caller's memory.

    An array of another dtype is rejected, unless `casts` is set.
    """
    array, _ = as_values(what, rows.detach() if is_torch(rows) else rows, dtype, convert_arrays=casts)
    if array.shape != shape and not (array.shape == (0,) and shape[0] == 0):
        raise InvalidArgumentError(f"{what}: expected values of shape {list(shape)}, got {list(array.shape)}")
    return array.reshape(shape)
