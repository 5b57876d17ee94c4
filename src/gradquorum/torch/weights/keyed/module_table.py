"""A keyed table that a module owns, and the conversion of the table and its optimizer state to plain tensors."""

from __future__ import annotations

import contextlib
import dataclasses
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from msgspec import structs
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.checksums import checksum
from gradquorum.core.errors import InvalidArgumentError, ResourceExhaustedError
from gradquorum.core.system.memory import LARGE_BYTES, available_bytes
from gradquorum.tables.initializers import DISTRIBUTIONS
from gradquorum.tables.keyed import KeyedRows, KeyedTable
from gradquorum.tables.optimizers import RowOptimizer
from gradquorum.tables.settings import Keying, TableSpec
from gradquorum.tables.share import Share
from gradquorum.tables.table import Part, TableLayout
from gradquorum.torch.tensors import DTYPES
from gradquorum.torch.weights.keyed.copies import Copies
from gradquorum.torch.weights.partial import PartialTensor, have_equal_ids

_ROW_KEYS = "ids", "weight", "last"
_PENDING_KEYS = "pending_ids", "pending_counts", "pending_last"
STATE_KEYS = *_ROW_KEYS, *_PENDING_KEYS, "clock", "seed", "init"
"""The keys of a module's `state_dict`.

``clock`` counts the table's updates, and ``last`` holds the clock value at each id's last update. *Pending* ids have
been seen, but not yet often enough to get a row.

``init`` describes the distribution of new rows: its index in `DISTRIBUTIONS`, followed by its two arguments.
"""
KEYED_TABLE = "a keyed table"
"""The name of a keyed table in errors. A module does not know its name in the model."""
_STATE_BY_ID = (
    "a keyed table's optimizer state, which is not indexed by id; optimizer.state_dict() has its rows and their ids"
)
_KINDS: list[Any] = [kind and kind.__name__ for kind in DISTRIBUTIONS]


class ModuleTable:
    """Holds a keyed table. Loading a `state_dict` or changing the dtype replaces the whole table.

    The optimizer's state for the table is a dict like PyTorch's, with an additional entry ``ids``. Before an optimizer
    step, the state must be *attached*: its tensors move into the table, and the dict keeps only guards.
    The program may replace those, so each step checks them, and attaches the state again if they have changed.

    The state moves back into the dict before the table is replaced. So loading the module keeps the optimizer's state,
    and the module and the optimizer can be loaded in either order. The state also moves back before another optimizer
    attaches its own, so a new optimizer never inherits it.
    """

    def __init__(self, table: KeyedTable) -> None:
        self.table = table
        self.adopt_copies(Copies())
        self._state_owner: dict[str, Any] = {}
        """The optimizer state dict that is attached, or an empty dict."""
        self._columns: dict[str, weakref.ref[_StateColumn]] = {}
        """The sources of the guards that were put into that dict, by name."""
        self.removed: list[NDArray[np.int64]] | None = None
        """If the table was gathered from shards, the ids that were removed since. The shards must drop their state."""

    @classmethod
    def of(
        cls, spec: TableSpec, keying: Keying, clock: int = 0, parts: Iterable[Part] = (), share: Share | None = None
    ) -> ModuleTable:
        """Create a table with the shape and dtype of `spec`. Each of `parts` is a dict of ids and data to load."""
        table = KeyedTable(TableLayout(spec, None, share or Share(), keying), get_engine())
        table.clear(keying, clock)
        for part in parts:
            table.restore(part)
        return cls(table)

    def adopt_copies(self, copies: Copies) -> None:
        """Let `copies` track the tensors that `state_dict` returns, and read this table for them."""
        self.copies = copies
        copies.read_state = weakref.WeakMethod(self._state_arrays)

    def fill(self, found: KeyedRows) -> None:
        """Replace the table's contents with exported rows."""
        part = {"ids": found.ids, "rows": found.rows, "last": found.last}
        self.replace(self.of(self.table.layout.spec, self.table.keying, found.clock, [part]))
        self.note_load()

    def note_load(self) -> None:
        """Record that other contents have replaced the table's."""
        self.copies.expire(KEYED_TABLE, {})

    def checksum(self) -> list[int]:
        """Return a value that changes with the rows."""
        return [checksum(part[key]) for part in self.table.parts(1 << 14) for key in ("ids", "rows") if key in part]

    def copy(self, dtype: Any = None, share: Share | None = None) -> ModuleTable:
        """Return a copy without the optimizer's state. With `share`, copy only those ids."""
        table, spec = self.table, self.table.layout.spec
        return self.of(spec._replace(dtype=dtype or spec.dtype), table.keying, table.clock, table.parts(1 << 14), share)

    def replace(self, other: ModuleTable) -> None:
        """Take over the table of `other`. The optimizer keeps its state, as when a plain parameter is loaded."""
        self.detach_optimizer_state()
        self.table = other.table

    def __deepcopy__(self, memo: Any) -> ModuleTable:
        self.copies.check_unwritten(KEYED_TABLE, thoroughly=True)
        return self.copy()

    def __reduce__(self) -> tuple[object, ...]:
        self.copies.check_unwritten(KEYED_TABLE, thoroughly=True)
        table = self.table
        return self.of, (table.layout.spec, table.keying, table.clock, [self._rows(), table.export_pending()])

    @contextlib.contextmanager
    def _memory_for_copy(self, columns: Iterable[str]) -> Iterator[None]:
        """Raise if copying these columns would exhaust memory. Without this check, Linux would kill the process."""
        layout = self.table.layout
        needed = len(self.table) * sum(layout.widths[name] for name in columns) * layout.spec.dtype.itemsize
        try:
            if needed >= LARGE_BYTES and needed > available_bytes():
                raise MemoryError("the machine or the container has too little free memory")
            yield
        except MemoryError as error:
            raise ResourceExhaustedError(
                f"not enough memory to copy {needed:,} bytes of a keyed table, for example for a state_dict; nothing "
                "has changed. gq.torch.save_checkpoint and load_checkpoint need no copy",
                needed_bytes=needed,
            ) from error

    # The optimizer's state

    def attach_optimizer_state(self, state: dict[str, Any], rule: RowOptimizer) -> None:
        """Move an optimizer's state into the table, if it is not attached yet. Drop the state of ids with no row.

        Raises:
            InvalidArgumentError: the program has assigned an entry that lacks a row for each id. Nothing has changed.
        """
        if not (rule.state_names or self._state_names):
            return
        if self.is_attached(state) and "ids" not in state and not self._replaced_names():
            return
        entries, whole = dict(state), self.whole_state(state)
        if whole:
            row = () if rule.is_rowwise else self.table.layout.spec.shape[1:]
            check_optimizer_state("optimizer.state", whole, rule.state_names, row)
        self.detach_optimizer_state(whole if self.is_attached(state) else None)
        state.update(whole)
        self.table.reset_state(rule)
        if "ids" in state:
            dtype = DTYPES[self.table.layout.spec.dtype]  # The state may be in bfloat16, which NumPy lacks.
            columns = {name: state[name].to(dtype).numpy(force=True) for name in rule.state_names}
            self.table.restore_state({"ids": state["ids"].numpy(force=True), **columns})
            for name in rule.state_names:  # The program may still hold the guards that it has assigned.
                state[name] = entries[name] if type(entries[name]) is PartialTensor else state[name][:0].clone()
            del state["ids"]
        self.set_state_owner(state)

    def store_assignments(self) -> None:
        """Store what the program has assigned to the attached state. Call this before the ids change."""
        if self._replaced_names() and (rule := self.table.layout.optimizer):
            with contextlib.suppress(InvalidArgumentError):  # The next step raises this again.
                self.attach_optimizer_state(self._state_owner, rule)

    def is_attached(self, state: dict[str, Any]) -> bool:
        """Return whether the table stores this optimizer state."""
        return state is self._state_owner

    def is_copy_of_attached(self, state: dict[str, Any]) -> bool:
        """Return whether a state is another dict with the attached state's guards, and has no further ones."""
        sources = {name: one.source for name, one in state.items() if type(one) is PartialTensor}
        columns = {name: column() for name, column in self._columns.items()}
        return not self.is_attached(state) and "ids" not in state and sources == columns

    def set_state_owner(self, state: dict[str, Any]) -> None:
        """Record which optimizer state dict is attached to the table."""
        self._state_owner, self._columns = state, {}
        self.guard_optimizer_state()

    def guard_optimizer_state(self) -> None:
        """Replace new empty tensors in the attached state, so that a program that uses one gets the real values."""
        state = self._state_owner
        for name in self._state_names:
            if name in state and name not in self._columns:
                column = _StateColumn(weakref.ref(self), state, name)
                if type(state[name]) is PartialTensor:
                    state[name].source = column
                else:
                    state[name] = PartialTensor(state[name], column, _STATE_BY_ID, has_all_rows=True)
                self._columns[name] = weakref.ref(column)

    def _replaced_names(self) -> list[str]:
        """Return the names of the guards that the program has replaced or removed in the attached state."""
        state = self._state_owner
        return [name for name, column in self._columns.items() if getattr(state.get(name), "source", 0) is not column()]

    def export_ids(self) -> Tensor:
        """Return the ids that have a row, in ascending order."""
        return torch.from_numpy(self.table.export_rows(None, with_rows=False).ids)

    def export_state(self) -> dict[str, Tensor]:
        """Return copies of the ids and of the optimizer state that the table stores."""
        rule = self.table.layout.optimizer
        assert rule is not None
        with self._memory_for_copy(rule.state_names):
            columns = {name: torch.from_numpy(array) for name, array in self.table.export_state().items()}
        return columns | {name: columns[name][:, 0] for name in rule.state_names if rule.is_rowwise}

    def whole_state(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return an optimizer's state with its ids, and with plain tensors in place of guards.

        An entry that does not fit the ids is left as it is, for `check_optimizer_state` to reject.
        """
        guards = {name: one for name, one in state.items() if type(one) is PartialTensor}
        if self.is_attached(state) and state and self._state_names and "ids" not in state:
            if not self._replaced_names():
                return state | self.export_state()
            if not guards:
                return state | {"ids": self.export_ids()}
        if not guards:
            return state
        ids = {name: one.read_ids(name) for name, one in guards.items()}
        whole = {**state, "ids": state.get("ids", next(iter(ids.values())))}
        return whole | {name: one.rows(name) for name, one in guards.items() if have_equal_ids(ids[name], whole["ids"])}

    def detach_optimizer_state(self, whole: dict[str, Any] | None = None) -> None:
        """Move any attached state back into its optimizer's dict. Pass its `whole_state` if that is at hand."""
        whole = whole or self.whole_state(self._state_owner)
        for name in self._replaced_names():
            if column := self._columns[name]():  # The program holds the old guard, which keeps the values from before.
                column.state = self.export_state()
        self._state_owner.update(whole)
        self._state_owner, self._columns = {}, {}

    @property
    def _state_names(self) -> list[str]:
        return list(self.table.layout.widths)[1:]

    # The module's state

    def _rows(self) -> Part:
        with self._memory_for_copy(["rows"]):
            found = self.table.export_rows(None)
        return {"ids": found.ids, "rows": found.rows, "last": found.last}

    def state_dict(self) -> dict[str, Any]:
        """Return a copy of the table's complete state, excluding the optimizer's state."""
        self.copies.check_unwritten(KEYED_TABLE, thoroughly=True)
        return {key: self.copies.hand_out(key, array) for key, array in self._state_arrays().items()}

    def _state_arrays(self) -> dict[str, NDArray[Any]]:
        """Return the values of a `state_dict`. They can be loaded even if another thread is updating the table."""
        keying, pending = self.table.keying, self.table.export_pending()
        rows = self._rows()
        if len(pending["ids"]):
            are_admitted = np.isin(pending["ids"], rows["ids"], assume_unique=True)
            pending = {key: column[~are_admitted] for key, column in pending.items()}
        clock = max(self.table.clock, rows["last"].max(initial=0), pending["last"].max(initial=0))
        numbers = np.int64(clock), np.int64(keying.seed), (_KINDS.index(keying.distribution), *keying.arguments)
        arrays = *rows.values(), pending["ids"], pending["counts"], pending["last"], *map(np.array, numbers)
        return dict(zip(STATE_KEYS, map(_with_unique_address, arrays), strict=True))

    def completed(self, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return a copy of `state`, and restore the empty tensors that some serializers drop.

        A tensor is restored only if the other entries show that it was empty.
        """
        whole = dict(state)
        if not isinstance(clock := state.get("clock"), Tensor):
            return whole
        is_untrained = not clock.any()
        admits_at_once = self.table.keying.admit_after == 1
        for keys, may_lack_all in (_ROW_KEYS, is_untrained), (_PENDING_KEYS, is_untrained or admits_at_once):
            kept = [state[key] for key in keys if key in state]
            if (kept or may_lack_all) and all(isinstance(one, Tensor) and not one.numel() for one in kept):
                for key in keys:
                    whole.setdefault(key, self._empty(key))
        return whole

    def _empty(self, key: str) -> Tensor:
        if key == "weight":
            return torch.empty(0, self.table.layout.spec.shape[1], device="cpu")
        return torch.empty(0, dtype=torch.int64, device="cpu")

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Replace the table with a saved one. Keep the current settings for adding and evicting ids.

        Raises:
            InvalidArgumentError: the state does not match this table. Nothing has changed.
        """
        spec = self.table.layout.spec
        arrays = _checked(state, spec)
        ids, rows, last, pending_ids, counts, pending_last, clock, seed, init = arrays.values()
        drawing = {"distribution": _KINDS[int(init[0])], "arguments": tuple(init[1:].tolist()), "seed": int(seed)}
        parts = {"ids": ids, "rows": rows, "last": last}, {"ids": pending_ids, "counts": counts, "last": pending_last}
        self.replace(self.of(spec, structs.replace(self.table.keying, **drawing), int(clock), parts))
        self.copies.expire(KEYED_TABLE, arrays)
        if self.removed:
            self.removed = []


@dataclasses.dataclass(eq=False)
class _StateColumn:
    """The source of a guard: an entry of an optimizer's state, attached or not. It does not keep the table alive."""

    table: weakref.ref[ModuleTable]
    state: dict[str, Tensor]
    name: str

    def _holder(self) -> ModuleTable | None:
        own = self.table()
        return own if own and own.is_attached(self.state) else None

    def _entry(self, name: str) -> Tensor:
        entry = self.state.get(name)
        if type(entry) is not Tensor:
            raise InvalidArgumentError(f"{self.name}: this optimizer state has been replaced, or its table is gone")
        return entry

    def read(self) -> Tensor:
        own = self._holder()
        return own.export_state()[self.name] if own else self._entry(self.name)

    def read_ids(self) -> Tensor:
        own = self._holder()
        return own.export_ids() if own else self._entry("ids")

    def write(self, rows: Tensor) -> None:
        if own := self._holder():
            own.table.restore_state(own.table.export_state() | {self.name: rows.numpy(force=True)})


def remove_from_state(state: dict[str, Any], ids: NDArray[np.int64]) -> None:
    """Drop ids from an optimizer's state dict. Do nothing if the state is attached, that is, stored in the table."""
    if "ids" in state:
        is_kept = torch.from_numpy(np.isin(state["ids"].cpu().numpy(), ids, invert=True))
        state.update({name: one[is_kept] for name, one in state.items() if isinstance(one, Tensor) and one.ndim})


def check_optimizer_state(where: str, state: Mapping[str, Any], names: Sequence[str], row: Sequence[int]) -> None:
    """Validate an optimizer's state for a keyed table. Each entry in `names` needs the shape `[len(ids), *row]`."""
    ids = state.get("ids", torch.empty(0, dtype=torch.int64, device="cpu"))  # A new state has no ids.
    if not isinstance(ids, Tensor) or ids.dtype is not torch.int64 or ids.ndim != 1:
        raise InvalidArgumentError(f"{where}: ids: expected a vector of int64, got {_described(ids)}")
    _check_distinct(f"{where}: ids", ids.cpu().numpy())
    for name in names:
        column = state.get(name)
        if not isinstance(column, Tensor) or not column.is_floating_point() or column.shape != (len(ids), *row):
            raise InvalidArgumentError(
                f"{where}: {name}: expected floats {[len(ids), *row]} for {len(ids)} ids, got {_described(column)}; "
                "load a state that the same kind of optimizer saved for this keyed table, or reset the state with "
                "`del optimizer.state[weight]`"
            )


def _described(thing: object) -> str:
    if type(thing) is PartialTensor:
        return "a state for other ids"
    if isinstance(thing, Tensor):
        return f"{thing.dtype} {list(thing.shape)}"
    return f"{thing!r:.40}"


def _check_distinct(where: str, ids: NDArray[np.int64]) -> None:
    ids = np.sort(ids, kind="stable")
    if len(repeated := ids[1:][ids[1:] == ids[:-1]]):
        raise InvalidArgumentError(f"{where}: expected each id once, got {repeated[0]} twice")


def _with_unique_address(array: NDArray[Any]) -> NDArray[Any]:
    """Return an array whose tensor will have a unique address.

    Serializers treat tensors with the same address as one tensor, even if they are empty.
    """
    if not array.size:
        array = np.empty(array.shape, array.dtype)  # Unlike PyTorch, NumPy allocates one byte for an empty array.
    return array


def _checked(state: Mapping[str, Any], spec: TableSpec) -> dict[str, NDArray[Any]]:
    """Validate a module's state, and return its arrays in the order of `STATE_KEYS`."""
    arrays = {}
    for key in STATE_KEYS:
        tensor, is_float = state[key], key in ("weight", "init")
        if not isinstance(tensor, torch.Tensor) or not (is_float or tensor.dtype is torch.int64):
            got = getattr(tensor, "dtype", type(tensor).__name__)
            raise InvalidArgumentError(f"{key}: expected a tensor of {'floats' if is_float else 'int64'}, got {got}")
        arrays[key] = (tensor.float() if tensor.dtype is torch.bfloat16 else tensor).detach().cpu().numpy()
    rows, pending = (arrays["ids"].size,), (arrays["pending_ids"].size,)
    shapes = rows, rows + spec.shape[1:], rows, pending, pending, pending, (), (), (3,)
    for (key, array), shape in zip(arrays.items(), shapes, strict=True):
        if array.shape != shape:
            raise InvalidArgumentError(f"{key}: expected the shape {list(shape)}, got {list(array.shape)}")
    _check_distinct("ids", np.concatenate([arrays["ids"], arrays["pending_ids"]]))
    clock = int(arrays["clock"])
    if not 0 <= clock < 2**62:
        raise InvalidArgumentError(f"clock: expected a number of updates, got {clock}")
    for key in "last", "pending_last":
        if len(outside := arrays[key][(arrays[key] < 0) | (arrays[key] > clock)]):
            raise InvalidArgumentError(f"{key}: expected numbers from 0 to the clock, {clock}, got {outside[0]}")
    if (arrays["pending_counts"] < 1).any() or arrays["init"][0] not in range(len(_KINDS)):
        raise InvalidArgumentError(
            "pending_counts, init: one of these entries is corrupt; load them as state_dict returned them"
        )
    if kind := DISTRIBUTIONS[int(arrays["init"][0])]:
        kind(*arrays["init"][1:].tolist())  # The constructor validates the arguments.
    return arrays
