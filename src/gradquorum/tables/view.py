"""Read access to the tables of `Parameters`.

The tables are in this process or in shared memory. Each lookup also returns the tables' current training step, which
the accumulator later uses to detect a stale gradient.
"""

from __future__ import annotations

import contextlib
import os
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, TypeVar

import msgspec
import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine import get_engine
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
    """The result of a lookup: a mapping from table names to arrays, which the caller owns.

    Attributes:
        step: the training step of the rows. Some rows may be newer, if an update ran during the lookup.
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
    """The interface for reading tables. A reader can be pickled if the tables are in shared memory or on Ray."""

    @property
    @abstractmethod
    def step(self) -> int:
        """The step of the tables, or the last known step if they cannot be reached. This never raises."""

    @abstractmethod
    def lookup(self, ids: Wanted, timeout: float | None, initialize_missing: bool = True) -> Rows:
        """Return copies of the rows with the given ids, by table name.

        An id that is absent from a keyed table gets zeros, or its initial values if `initialize_missing` is set.
        """

    @abstractmethod
    def export_rows(self, name: str, since: int | None) -> KeyedRows:
        """Return the rows of a keyed table that changed since an earlier export, or all rows if `since` is None.

        Pass the earlier export's `clock`, which counts the table's updates, as `since`. The result has the rows last
        written at ``clock >= since``. It therefore repeats the rows of the last update before the earlier export.
        If `since` may predate a load, the result has all rows.
        """

    @abstractmethod
    def num_rows(self, name: str) -> int:
        """Return the number of ids that have a row in a keyed table."""

    @abstractmethod
    def contains(self, name: str, ids: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return whether each id has a row in a keyed table. The ids may have any shape."""


class _Shared(NamedTuple):
    memory: MemoryFile
    maker: MemoryHandle
    """The creating process's handle to the memory. It is valid only while that process is alive."""


class TableView(AbstractReader):
    """A reader that accesses tables in place, without a lock.

    Four int64 header words precede the rows: the step, a flag that is set on close, a counter of loads, and a flag that
    is set once the tables have their first values.

    Attributes:
        tables: the tables. Only the creating process writes to them, and only that process has their optimizer state.
    """

    def __init__(
        self,
        layouts: Mapping[str, TableLayout],
        options: Options,
        shared: _Shared | None = None,
        keyed: Mapping[str, MemoryHandle] | None = None,
    ) -> None:
        """Create or open the tables.

        `shared` is the memory of the header and the fixed-size tables. `keyed` has a memory handle per keyed table.
        """
        self._specs = {name: layout.spec for name, layout in layouts.items()}
        self._options, self._shared, self._process = options, shared, os.getpid()
        self._is_frozen, self._fence = False, get_engine(options.engine).fence
        offsets, num_bytes = _offsets(layouts)
        memory = aligned_zeros(num_bytes) if shared is None else np.frombuffer(shared.memory.map, np.uint8)
        self._words = np.ndarray(4, np.int64, memory).data  # Indexing a memoryview is faster than indexing an array.
        rows = {name: memory[offset:] for name, offset in offsets.items() if not self._specs[name].is_keyed}
        self.tables = TableSet(layouts, options, {**rows, **(keyed or {})})

    @classmethod
    def in_shared_memory(cls, layouts: Mapping[str, TableLayout], options: Options) -> TableView:
        """Create tables in shared memory, so that other processes can unpickle the view."""
        memory = MemoryFile.create(_offsets(layouts)[1])
        return cls(layouts, options, _Shared(memory, memory.handle()))

    def lookup(self, ids: Wanted, timeout: float | None, initialize_missing: bool = True) -> Rows:
        return Rows(*self._read(timeout, self.tables.lookup, ids, initialize_missing))

    def export_rows(self, name: str, since: int | None) -> KeyedRows:
        return self._read(None, self.tables.keyed(name).export_changes, since)[0]

    def num_rows(self, name: str) -> int:
        return self._read(None, len, self.tables[name])[0]

    def contains(self, name: str, ids: NDArray[np.int64]) -> NDArray[np.bool_]:
        return self._read(None, self.tables.contains, name, ids)[0]

    def _read(self, timeout: float | None, read: Callable[..., R], *arguments: Any) -> tuple[R, int]:
        """Return the result of `read`, and the tables' step. Retry if a load overlaps the read."""
        deadline = None
        while True:
            self.check()
            # Read the step first and the rows second, so that the rows are at least as new as `step`. The load counter,
            # `_words[2]`, is odd during a load.
            before, step = self._words[2], self.step
            if not before % 2:
                self._fence()
                found = read(*arguments)
                self._fence()
                if before == self._words[2]:
                    return found, step
            elif (deadline := deadline or Deadline(timeout)).passed:
                raise DeadlineExceededError(
                    f"lookup: a checkpoint is still being loaded after {timeout} s", have=0, need=1
                )
            else:
                time.sleep(_POLL_SECONDS)

    @property
    def num_loads(self) -> int:
        """The number of loads so far. The header stores twice this number, plus one during a load."""
        return int(self._words[2]) // 2

    @contextlib.contextmanager
    def loading(self, step: int) -> Iterator[None]:
        """Block lookups during a load, then set the step.

        If the load fails, the caller must call `self.end()`. Otherwise lookups would stay blocked.
        """
        self._words[2] += 1
        self._fence()
        yield
        self.step = step
        self._fence()
        self._words[2] += 1

    @property
    def step(self) -> int:
        """The step of the rows. The creating process sets it after writing the rows."""
        return int(self._words[0])

    @step.setter
    def step(self, step: int) -> None:
        self._fence()
        self._words[0] = step

    def mark_ready(self) -> None:
        """Record that the tables have been initialized or restored."""
        self._fence()
        self._words[3] = 1

    @property
    def is_ready(self) -> bool:
        """Whether the tables have been initialized or restored."""
        return bool(self._words[3])

    @property
    def is_shared(self) -> bool:
        """Whether the tables are in shared memory."""
        return self._shared is not None

    @property
    def maker(self) -> int:
        """The id of the process that created the tables."""
        return self._process if self._shared is None else self._shared.maker.process

    def address(self) -> str:
        """Return JSON with which `at_address` finds these shared tables, in any process of this machine."""
        return msgspec.json.encode(self._handles()).decode()

    @staticmethod
    def at_address(address: str, specs: Mapping[str, TableSpec], options: Options) -> TableView | None:
        """Return a reader of the tables at an address, or None if they are closed or their process has died."""
        maker, keyed = msgspec.json.decode(address, type=tuple[MemoryHandle, dict[str, MemoryHandle]])
        try:
            view = _attach(specs, options, maker, keyed)
            view.check()
        except (UnavailableError, ParametersClosedError):
            return None
        return view

    def _handles(self) -> tuple[tuple[int, int, str], dict[str, MemoryHandle]]:
        assert self._shared is not None
        keyed = {name: self.tables.keyed(name).handle for name, spec in self._specs.items() if spec.is_keyed}
        process, descriptor, name = self._shared.maker
        return (process, descriptor, name), keyed

    def freeze(self, step: int) -> None:
        """Set the step, and mark the tables as constant. A forked child may then read its own copy of them."""
        self.step, self._is_frozen = step, True

    def end(self) -> None:
        """Mark the tables as closed for all readers. This is a no-op in a forked child."""
        if os.getpid() == self._process:
            self._words[1] = 1

    def check(self) -> None:
        """Raise if the rows are no longer being updated, so that workers do not silently train on outdated rows."""
        # First check whether the creating process is alive, and then read the closed flag. The process sets the flag
        # before it exits, so in this order a clean close is never reported as a death.
        is_abandoned = self._shared is not None and not self._shared.maker.is_valid()
        if self._words[1]:
            raise ParametersClosedError("these parameters have been closed by the process that created them")
        if is_abandoned:
            raise UnavailableError(
                "the process that created these parameters has died; restart the workers with the Parameters of the "
                "next chief, which loads the checkpoint"
            )
        if self._shared is None and not self._is_frozen and os.getpid() != self._process:
            raise ClosedError(
                "these parameters belong to the parent process and cannot be used in a forked child; "
                "to share them, create their group with target= set to a gradquorum.Server"
            )

    def __reduce__(self) -> tuple[object, ...]:
        if self._is_frozen:
            raise TypeError("the result of load_tables cannot be pickled; call load_tables in the other process")
        if self._shared is None:
            raise TypeError(
                "the Parameters of a local group cannot be pickled; to share them with other processes, create the "
                "group with target= set to the address of a gradquorum.Server, or to 'ray'"
            )
        return _attach, (self._specs, self._options, *self._handles())


def _attach(
    specs: Mapping[str, TableSpec], options: Options, maker: tuple[Any, ...], keyed: Mapping[str, MemoryHandle]
) -> TableView:
    handle, layouts = MemoryHandle(*maker), {name: TableLayout(spec) for name, spec in specs.items()}
    try:
        return TableView(layouts, options, _Shared(MemoryFile.attach(handle, _offsets(layouts)[1]), handle), keyed)
    except UnavailableError as error:
        raise UnavailableError(
            f"process {handle.process}, which created these parameters, has closed them or died; keep them open there "
            "until all workers have exited. Or it is in another PID namespace, such as another container; run both "
            "processes in the same one"
        ) from error


def _offsets(layouts: Mapping[str, TableLayout]) -> tuple[dict[str, int], int]:
    """Return the byte offset of each table's rows, and the total size."""
    offsets, end = {}, ALIGNMENT
    for name, layout in layouts.items():
        offsets[name] = end
        end += aligned(TableLayout(layout.spec).num_bytes)
    return offsets, end
