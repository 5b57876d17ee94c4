"""The readable side of a set of tables: their rows and their step, in this process or in shared memory."""

from __future__ import annotations

import contextlib
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.partition import ALIGNMENT, aligned
from gradquorum.core.errors import ClosedError, DeadlineExceededError, ParametersClosedError, UnavailableError
from gradquorum.core.inputs.specs import Options
from gradquorum.core.system.clock import Deadline
from gradquorum.core.system.memfd import MemoryFile, MemoryHandle
from gradquorum.tables.keyed import KeyedRows
from gradquorum.tables.settings import TableSpec
from gradquorum.tables.table import TableLayout, aligned_zeros
from gradquorum.tables.table_set import TableSet, Wanted

R = TypeVar("R")

_POLL_SECONDS = 0.005


class Rows(Mapping[str, NDArray[Any]]):
    """The result of a lookup: arrays by member, which belong to the caller.

    Attributes:
        step: the oldest step that any of the rows is from.
    """

    __slots__ = ("_arrays", "step")

    def __init__(self, arrays: dict[str, NDArray[Any]], step: int) -> None:
        self._arrays = arrays
        self.step = step

    def __getitem__(self, member: str) -> NDArray[Any]:
        return self._arrays[member]

    def __iter__(self) -> Iterator[str]:
        return iter(self._arrays)

    def __len__(self) -> int:
        return len(self._arrays)

    def __reduce__(self) -> tuple[object, ...]:
        return Rows, (self._arrays, self.step)

    def __repr__(self) -> str:
        return f"Rows({ {name: array.shape for name, array in self._arrays.items()} }; step={self.step})"


class AbstractReader(ABC):
    """Reads the tables. It can be pickled wherever their group can."""

    @property
    @abstractmethod
    def step(self) -> int:
        """The step of the tables, or the last one known; never raises."""

    @abstractmethod
    def lookup(self, ids: Wanted, timeout: float | None, draws_missing: bool = True) -> Rows:
        """Return copies of rows. Those that a keyed table lacks are drawn, or zeros."""

    @abstractmethod
    def export_rows(self, name: str, since: int | None) -> KeyedRows:
        """Return the rows of a keyed table whose last update is at least `since`."""

    @abstractmethod
    def num_rows(self, name: str) -> int:
        """Return how many ids of a keyed table have a row."""

    @abstractmethod
    def contains(self, name: str, ids: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Tell for ids of any shape whether a keyed table has a row for each."""


class _Shared(NamedTuple):
    memory: MemoryFile
    maker: MemoryHandle
    """The memory as the process that updates has it, for as long as that lives."""


class TableView(AbstractReader):
    """Tables that are read in place and without a lock, behind three words: their step, end and loads.

    Attributes:
        tables: only their maker has the optimizers' state, and only it writes them and the words.
    """

    def __init__(
        self,
        layouts: Mapping[str, TableLayout],
        options: Options,
        shared: _Shared | None = None,
        keyed: Mapping[str, MemoryHandle] | None = None,
    ) -> None:
        """Make tables, or read those of another process: its `shared` memory, and its `keyed` tables."""
        self._specs = {name: layout.spec for name, layout in layouts.items()}
        self._options, self._shared, self._process = options, shared, os.getpid()
        self._is_frozen = False
        offsets, num_bytes = _offsets(layouts)
        memory = aligned_zeros(num_bytes) if shared is None else np.frombuffer(shared.memory.map, np.uint8)
        self._words = np.ndarray(3, np.int64, memory).data  # its items are read faster than an array's
        rows = {name: memory[offset:] for name, offset in offsets.items() if not self._specs[name].is_keyed}
        self.tables = TableSet(layouts, options, {**rows, **(keyed or {})})

    @classmethod
    def in_shared_memory(cls, layouts: Mapping[str, TableLayout], options: Options) -> TableView:
        """Return one that other processes can unpickle."""
        memory = MemoryFile.create(_offsets(layouts)[1])
        return cls(layouts, options, _Shared(memory, memory.handle()))

    def lookup(self, ids: Wanted, timeout: float | None, draws_missing: bool = True) -> Rows:
        return Rows(*self._read(timeout, self.tables.lookup, ids, draws_missing))

    def export_rows(self, name: str, since: int | None) -> KeyedRows:
        return self._read(None, self.tables.keyed(name).export_rows, since)[0]

    def num_rows(self, name: str) -> int:
        return self._read(None, len, self.tables[name])[0]

    def contains(self, name: str, ids: NDArray[np.int64]) -> NDArray[np.bool_]:
        return self._read(None, self.tables.contains, name, ids)[0]

    def _read(self, timeout: float | None, read: Callable[..., R], *arguments: Any) -> tuple[R, int]:
        """Return what is read, and its step. It waits for a load: rows from both sides of one belong to no step."""
        deadline = None
        while True:
            self.check()
            before, step = self._words[2], self.step  # before the rows
            if not before % 2:
                found = read(*arguments)
                if before == self._words[2]:
                    return found, step
            elif (deadline := deadline or Deadline(timeout)).passed:
                raise DeadlineExceededError(f"lookup: still being loaded after {timeout} s", have=0, need=1)
            else:
                time.sleep(_POLL_SECONDS)

    @property
    def num_loads(self) -> int:
        """The loads so far. Their word is twice that, and odd during a load."""
        return int(self._words[2]) // 2

    @contextlib.contextmanager
    def loading(self, step: int) -> Iterator[None]:
        """Keep lookups waiting while the rows become those of another step. If that fails, call `end`."""
        self._words[2] += 1
        yield
        self.step = step
        self._words[2] += 1

    @property
    def step(self) -> int:
        """The step of the rows. The maker sets it after it has written them."""
        return int(self._words[0])

    @step.setter
    def step(self, step: int) -> None:
        self._words[0] = step

    def freeze(self, step: int) -> None:
        """Declare that the rows are those of a step for good. Then a forked child may read them, too."""
        self.step, self._is_frozen = step, True

    def end(self) -> None:
        """Tell all readers that the tables are closed. Does nothing in a forked child."""
        if os.getpid() == self._process:
            self._words[1] = 1

    def check(self) -> None:
        """Raise unless the rows are still being kept up to date: nobody may train on frozen ones unawares."""
        is_abandoned = self._shared is not None and not self._shared.maker.is_valid()  # first: a maker ends, then goes
        if self._words[1]:
            raise ParametersClosedError("these parameters have been closed by the process that made them")
        if is_abandoned:
            raise UnavailableError(
                "the process that made these parameters has died; start the workers again with the Parameters of the "
                "next chief, which loads the checkpoint"
            )
        if self._shared is None and not self._is_frozen and os.getpid() != self._process:
            raise ClosedError(
                "these parameters belong to the process that made them and this is a forked child of that one; to "
                "share them, make their group with target=, a gradquorum.Server"
            )

    def __reduce__(self) -> tuple[object, ...]:
        if self._is_frozen:
            raise TypeError("the result of load_tables cannot be pickled; call load_tables in the other process")
        if self._shared is None:
            raise TypeError(
                "the Parameters of a local group live in their process and cannot be pickled; to share them with other "
                "processes, make the group with target=, the address of a gradquorum.Server"
            )
        keyed = {name: self.tables.keyed(name).handle for name, spec in self._specs.items() if spec.is_keyed}
        return _attach, (self._specs, self._options, tuple(self._shared.maker), keyed)


def _attach(
    specs: Mapping[str, TableSpec], options: Options, maker: tuple[Any, ...], keyed: Mapping[str, MemoryHandle]
) -> TableView:
    handle, layouts = MemoryHandle(*maker), {name: TableLayout(spec) for name, spec in specs.items()}
    try:
        return TableView(layouts, options, _Shared(MemoryFile.attach(handle, _offsets(layouts)[1]), handle), keyed)
    except UnavailableError as error:
        raise UnavailableError(
            f"process {handle.process}, which made these parameters, has closed them or died; keep them open there "
            "until all workers have ended"
        ) from error


def _offsets(layouts: Mapping[str, TableLayout]) -> tuple[dict[str, int], int]:
    """Return where the rows of each table begin, and where the last end."""
    offsets, end = {}, ALIGNMENT
    for name, layout in layouts.items():
        offsets[name] = end
        end += aligned(TableLayout(layout.spec).num_bytes)
    return offsets, end
