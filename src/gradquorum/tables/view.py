"""The readable side of a set of tables: their rows and their step, in this process or in shared memory."""

from __future__ import annotations

import math
import os
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.partition import ALIGNMENT, aligned
from gradquorum.core.errors import ClosedError, ParametersClosedError, UnavailableError
from gradquorum.core.system.memfd import MemoryFile, MemoryHandle
from gradquorum.tables.table import aligned_zeros

Layout = Mapping[str, tuple[tuple[int, ...], np.dtype[Any]]]
"""The shape and dtype of each table."""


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


class _Shared(NamedTuple):
    memory: MemoryFile
    maker: MemoryHandle
    """The memory as the process that updates has it, for as long as that lives."""


class TableView:
    """Tables of zeros, behind two words that only their maker writes: the step, and whether it has closed them.

    Attributes:
        arrays: the tables by member, `[rows, *row]`.
    """

    def __init__(self, layout: Layout, shared: _Shared | None = None) -> None:
        self._layout, self._shared, self._process = layout, shared, os.getpid()
        offsets, num_bytes = _offsets(layout)
        memory = aligned_zeros(num_bytes) if shared is None else np.frombuffer(shared.memory.map, np.uint8)
        self._words = np.ndarray(2, np.int64, memory)
        self.arrays = {name: np.ndarray(*layout[name], memory, offset) for name, offset in offsets.items()}

    @classmethod
    def in_shared_memory(cls, layout: Layout) -> TableView:
        """Return one that other processes can unpickle."""
        memory = MemoryFile.create(_offsets(layout)[1])
        return cls(layout, _Shared(memory, memory.handle()))

    @property
    def step(self) -> int:
        """The step of the rows. The maker sets it after it has written them."""
        return int(self._words[0])

    @step.setter
    def step(self, step: int) -> None:
        self._words[0] = step

    def end(self) -> None:
        """Tell all readers that the tables are closed. Does nothing in a forked child."""
        if os.getpid() == self._process:
            self._words[1] = True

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
        if self._shared is None and os.getpid() != self._process:
            raise ClosedError(
                "these parameters belong to the process that made them and this is a forked child of that one; to "
                "share them, make their group with target=, a gradquorum.Server"
            )

    def __reduce__(self) -> tuple[object, ...]:
        if self._shared is None:
            raise TypeError(
                "the Parameters of a local group live in their process and cannot be pickled; to share them with other "
                "processes, make the group with target=, the address of a gradquorum.Server"
            )
        return _attach, (dict(self._layout), tuple(self._shared.maker))


def _attach(layout: Layout, maker: tuple[Any, ...]) -> TableView:
    handle = MemoryHandle(*maker)
    try:
        return TableView(layout, _Shared(MemoryFile.attach(handle, _offsets(layout)[1]), handle))
    except UnavailableError as error:
        raise UnavailableError(
            f"process {handle.process}, which made these parameters, has closed them or died; keep them open there "
            "until all workers have ended"
        ) from error


def _offsets(layout: Layout) -> tuple[dict[str, int], int]:
    """Return where each table begins, and where the last one ends."""
    offsets, end = {}, ALIGNMENT
    for name, (shape, dtype) in layout.items():
        offsets[name] = end
        end += aligned(math.prod(shape) * dtype.itemsize)
    return offsets, end
