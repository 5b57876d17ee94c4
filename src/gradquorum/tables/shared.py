"""Arrays in shared memory, for model parameters that several processes use.

Such an array is sent to another process as a *handle*, a reference to its memory. A handle is worthless in a file, so
a pickler that may store it raises.
"""

from __future__ import annotations

import copy
import math
import operator
from collections.abc import Callable
from functools import partialmethod
from typing import Any, Literal, NamedTuple, NoReturn, Self, SupportsIndex, TypeAlias, overload

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.dtypes import as_dtype
from gradquorum.core.engine.partition import ALIGNMENT, aligned
from gradquorum.core.errors import ResourceExhaustedError, UnavailableError
from gradquorum.core.inputs.arguments import check_flag
from gradquorum.core.inputs.array_types import DTypeLike, ShapeLike, TensorLike
from gradquorum.core.inputs.arrays import as_dims, as_integer
from gradquorum.core.inputs.specs import MAX_BYTES
from gradquorum.core.system.locks import new_lock
from gradquorum.core.system.memfd import MemoryFile, MemoryHandle
from gradquorum.tables.ages import note_table
from gradquorum.tables.dask_guard import guard_dask
from gradquorum.tables.sending import IfStored, prepare_senders

_Shape: TypeAlias = ShapeLike | SupportsIndex

_LOCK_FREE_READS = 3
"""The number of lock-free attempts to read a consistent table before the reader takes the writers' lock."""

_CANNOT_STORE = (
    "a pickle of a shared_table would not contain its values; for the values, pickle table.copy(), or table[...] of a "
    "consistent table. To share the table, pass it to a process of multiprocessing, joblib or Ray. For an "
    "independently started process, send multiprocessing.reduction.ForkingPickler.dumps(table), or use Parameters"
)


@overload
def shared_table(shape: _Shape, dtype: DTypeLike, *, consistent: Literal[False] = False) -> SharedTable: ...
@overload
def shared_table(shape: _Shape, dtype: DTypeLike, *, consistent: Literal[True]) -> ConsistentTable: ...
@overload
def shared_table(shape: _Shape, dtype: DTypeLike, *, consistent: bool) -> SharedTable | ConsistentTable: ...
def shared_table(shape: _Shape, dtype: DTypeLike, *, consistent: bool = False) -> SharedTable | ConsistentTable:
    """Allocate a zero-filled array in shared memory, which other processes can use without a copy.

    You can pass the table to a child process, through a queue or a pipe of `multiprocessing`, or to a worker of a pool,
    joblib or Ray on the same machine. A forked child inherits it. All these processes see the same memory. This
    function requires Linux, and Dask's distributed scheduler is not supported.

    `pickle`, `joblib.dump` and `torch.save` raise a `TypeError` for a table or a view of one. To store the values,
    pickle ``table.copy()``, or ``table[...]`` of a consistent table. To share a table with an independently started
    process of the same user, send it ``multiprocessing.reduction.ForkingPickler.dumps(table)``, and keep the table
    until that process has called `pickle.loads`.

    By default the table is a `numpy.ndarray`, which is read and written in place without a lock. A read that overlaps a
    write can be *torn*: it mixes old and new elements. (Individual elements are never torn, except in complex128.)

    Torn reads are harmless when you train with an accumulator. Only the chief writes, and it does so after it has taken
    the mean gradient, which ends the step. A worker whose read overlaps the write is computing a gradient for the step
    that has ended. That gradient is stale, so by default the accumulator drops it.

    Evaluation and checkpointing have no such protection. For them, pass ``consistent=True``, which double-buffers the
    table so that no read is torn. `table[index]` returns a copy from a single version. `table[index] = values` creates
    the next version, which becomes visible atomically. A reader retries if two versions are written during its read,
    and blocks writers only if that happens repeatedly.

    Writes to a consistent table are serialized, and `table += values` is atomic. However, Python runs
    `table[ids] -= rows` as a read followed by a write, which loses any write in between. Use that form in only one
    process, such as the chief.

    Shared tables do not use ``/dev/shm``, which is often too small for PyTorch's ``share_memory()`` in a container. To
    share a PyTorch model, create a table for each parameter and buffer. In each process, set
    ``parameter.data = torch.from_numpy(table)``. For bfloat16, use
    ``torch.from_numpy(table.view("int16")).view(torch.bfloat16)``.

    Args:
        shape: a sequence of sizes, or a single integer. Sizes may be 0, and `()` is a scalar.
        dtype: float16, bfloat16, float32, float64, complex64, complex128, int32 or int64, as for accumulators.
        consistent: whether to use two buffers. This doubles the memory, and each write also copies the previous
            write's rows from one buffer to the other.

    Returns:
        A `numpy.ndarray` of zeros or, with `consistent`, a table that has indexing, `shape`, `dtype` and `version`.
        Views of the array are shared like the array itself, and copies are ordinary arrays. The memory is
        freed when the last process that uses it releases it or exits.

    Raises:
        InvalidArgumentError: the shape is invalid.
        InvalidDTypeError: the dtype is not supported, such as a structured dtype.
        ResourceExhaustedError: the table is larger than the machine's memory or this process's cgroup limit.
        UnavailableError: in a receiving process, the sender has exited or has released the table.
        UnsupportedSystemError: the operating system is not Linux.

    Threads:
        Thread-safe. The default table never blocks. A consistent table may block while another write is in progress.

    Example:
        >>> import pickle
        >>> from multiprocessing.reduction import ForkingPickler
        >>> import gradquorum as gq
        >>> table = gq.shared_table((1000, 2), "float32")
        >>> same = pickle.loads(ForkingPickler.dumps(table))  # here or in another process
        >>> table[7] = [1.0, 2.0]
        >>> same[7].tolist()
        [1.0, 2.0]
        >>> table = gq.shared_table((1000, 2), "float32", consistent=True)
        >>> table[[3, 7]] += 0.5
        >>> table[7].tolist(), table.version
        ([0.5, 0.5], 1)
    """
    layout = _Layout(_as_shape(shape), as_dtype(dtype))
    # NumPy limits the product of the nonzero sizes, even in an empty array.
    if math.prod(filter(None, layout.shape)) * layout.dtype.itemsize > MAX_BYTES:
        raise ResourceExhaustedError(f"shape: expected less than 2**63 bytes, got {layout.shape} of {layout.dtype}")
    if check_flag("consistent", consistent):
        return ConsistentTable(MemoryFile.create(ConsistentTable.num_bytes(layout)), layout)
    return SharedTable(MemoryFile.create(layout.num_bytes), layout)


def _as_shape(shape: Any) -> tuple[int, ...]:
    if not hasattr(shape, "__len__"):
        shape = (as_integer("shape", shape),)
    return as_dims("shape", shape, unknown=())  # type: ignore[return-value]  # No size is None.


class _Layout(NamedTuple):
    """The shape, dtype and position of an array in shared memory."""

    shape: tuple[int, ...]
    dtype: np.dtype[Any]
    """The dtype. A view may have any NumPy dtype, in any byte order."""
    offset: int = 0
    strides: tuple[int, ...] | None = None

    @property
    def num_bytes(self) -> int:
        return math.prod(self.shape) * self.dtype.itemsize


class SharedTable(np.ndarray[Any, np.dtype[Any]]):
    """A `numpy.ndarray` in shared memory, created by `shared_table`.

    The array and its views are sent to other processes as handles to the same memory, and keep that memory alive. NumPy
    operations on it return a plain `numpy.ndarray`, and copies pickle as ordinary arrays.

    Raises:
        UnavailableError: in a receiving process, the sender has exited or has released the table.
        ResourceExhaustedError: on unpickling, the process has run out of address space.

    Threads:
        As with any array, nothing blocks, and reads and writes are not synchronized.
    """

    _memory: MemoryFile | None = None  # None in a view, which finds the memory through its `base`.

    def __new__(cls, memory: MemoryFile, layout: _Layout) -> Self:
        """Create an array that is backed by `memory`."""
        self = super().__new__(cls, layout.shape, layout.dtype, memory.map, layout.offset, layout.strides)
        self._memory = memory
        note_table(memory)
        _prepare_libraries()
        return self

    def __getitem__(self, index: object) -> Any:
        found = super().__getitem__(index)  # type: ignore[call-overload] # NumPy validates the index.
        is_copy = type(found) is SharedTable and found._find_memory() is None
        return found.view(np.ndarray) if is_copy else found

    def __array_wrap__(self, array: Any, context: Any = None, return_scalar: bool = True) -> Any:
        if array is self:  # The operation ran in place.
            return array
        view = array.view(SharedTable)
        if view._find_memory() is not None:  # Some operations, such as `squeeze`, return a view.
            return view
        # NumPy 1 does not pass `return_scalar`.
        return array[()] if return_scalar and not array.ndim else array.view(np.ndarray)

    def __reduce_ex__(self, protocol: Any) -> Any:
        memory = self._find_memory()
        if memory is None:  # This array is a copy.
            return self.view(np.ndarray).__reduce_ex__(protocol)
        start = np.frombuffer(memory.map, np.uint8, 1).ctypes.data
        offset = self.ctypes.data - start if self.size else 0  # An empty view may point beyond the memory.
        layout = _Layout(self.shape, self.dtype, offset, self.strides)
        return _attach_table, (_handle_of(memory), tuple(layout), len(memory.map))

    def __reduce__(self) -> Any:
        return self.__reduce_ex__(2)

    @property
    def is_shared(self) -> bool:
        """Whether this array is in shared memory, rather than a copy."""
        return self._find_memory() is not None

    def _find_memory(self) -> MemoryFile | None:
        """Return the shared memory that backs this array or its base, or None for a copy."""
        array: Any = self
        while isinstance(array, np.ndarray):
            if isinstance(array, SharedTable) and array._memory is not None:
                return array._memory
            array = array.base
        return None


def _handle_of(memory: MemoryFile) -> IfStored:
    return IfStored(raises=_CANNOT_STORE, otherwise=tuple(memory.handle()))


def _attach_memory(handle: tuple[int, int, str], num_bytes: int) -> MemoryFile:
    try:
        return MemoryFile.attach(MemoryHandle(*handle), num_bytes)
    except UnavailableError:  # A pool's task may return a view of its parent's table, and then release the table.
        return MemoryFile.attach(MemoryHandle(*handle).in_this_process(), num_bytes)


def _attach_table(handle: tuple[int, int, str], layout: tuple[Any, ...], num_bytes: int) -> SharedTable:
    return SharedTable(_attach_memory(handle, num_bytes), _Layout(*layout))


class ConsistentTable:
    """A shared table whose readers always see a complete version, created by `shared_table(..., consistent=True)`.

    `table[index]` returns a copy from a single version, and `numpy.asarray(table)` is the same as `table[...]`.
    `table[index] = values` creates the next version and *publishes* it, which makes it visible to readers. A write that
    raises publishes nothing. `table += values` is one atomic read and write.

    Raises:
        UnavailableError: in a receiving process, the sender has exited or has released the table.
        ResourceExhaustedError: on unpickling, the process has run out of address space.

    Threads:
        Any thread in any process may use the table. Writes are serialized by a lock, in no particular order. A read
        that has had to retry several times also takes the lock, because a large read might otherwise never finish. A
        writer that dies publishes nothing.
    """

    # Version v stays in buffer v % 2 until a writer starts version v + 2. Two int64 counters precede the buffers:
    # `_published` is the published version, and `_begun` is the latest version that a writer has started. A reader
    # copies from the published version v, and retries if version v + 2 was started in the meantime. After
    # `_LOCK_FREE_READS` attempts, the reader takes the writers' lock.
    #
    # The writers' lock is `MemoryFile.exclusively`. It guards writes to `_begun`, the unpublished buffer and `_last`.

    __slots__ = ("_begun", "_buffers", "_last", "_layout", "_memory", "_published")

    def __init__(self, memory: MemoryFile, layout: _Layout) -> None:
        self._memory = memory
        self._layout = layout
        words = np.frombuffer(memory.map, np.int64, 2)
        self._published, self._begun = words[:1], words[1:]
        self._buffers = [
            np.ndarray(layout.shape, layout.dtype, memory.map, ALIGNMENT + i * aligned(layout.num_bytes))
            for i in (0, 1)
        ]
        self._last: tuple[int, Any] = (0, ...)
        """The last version that this object wrote, and the index that the write assigned to. `...` means all rows."""
        note_table(memory)
        _prepare_libraries()

    @staticmethod
    def num_bytes(layout: _Layout) -> int:
        """Return the number of bytes that a table with this layout needs."""
        return ALIGNMENT + 2 * aligned(layout.num_bytes)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the table. The first size is the number of rows."""
        return self._layout.shape

    @property
    def dtype(self) -> np.dtype[Any]:
        """The dtype of the table."""
        return self._buffers[0].dtype

    @property
    def version(self) -> int:
        """The published version, which is the number of writes so far. It is 0 for a new table."""
        return int(self._published[0])

    def __len__(self) -> int:
        return len(self._buffers[0])

    def __getitem__(self, index: object) -> Any:
        for _ in range(_LOCK_FREE_READS):
            found, is_whole = self._read(index)
            if is_whole:
                return found
        return self._memory.exclusively(self._read, index)[0]

    def _read(self, index: Any) -> tuple[Any, bool]:
        """Copy from the published version. Also return whether the copy is valid, meaning no write overlapped it."""
        version = self.version
        buffer = self._buffers[version % 2]
        _fence()
        found = buffer[index]
        if np.may_share_memory(found, buffer):
            found = found.copy()
        _fence()
        return found, bool(self._begun[0] < version + 2)

    def __setitem__(self, index: object, values: TensorLike) -> None:
        # Copy the index, because it is kept for the next write and the caller may modify it.
        self._memory.exclusively(self._write, copy.deepcopy(index), values)

    def _write(self, written: Any, values: Any) -> None:
        """Publish the next version. The spare buffer is one version behind, so first copy the last write into it."""
        version = self.version
        old, new = self._buffers[version % 2], self._buffers[(version + 1) % 2]
        last, where = self._last
        # Copy all rows if the last write failed, or came from another instance, such as one in another process.
        if last != version or self._begun[0] != version:
            where = ...
        self._last = (0, ...)  # If this write fails, the next write copies the whole buffer.
        self._begun[0] = version + 1
        _fence()
        new[where] = old[where]
        new[written] = values
        _fence()
        self._published[0] = version + 1
        self._last = (version + 1, written)

    def _update(self, operate: Callable[[Any, Any], Any], values: Any) -> Self:
        self._memory.exclusively(self._write_update, operate, values)
        return self

    def _write_update(self, operate: Callable[[Any, Any], Any], values: Any) -> None:
        self._write(..., operate(self._read(...)[0], values))

    # Without these methods, `table -= array` would rebind the name to an ordinary array that is not shared.
    __iadd__ = partialmethod(_update, operator.iadd)
    __isub__ = partialmethod(_update, operator.isub)
    __imul__ = partialmethod(_update, operator.imul)
    __itruediv__ = partialmethod(_update, operator.itruediv)
    __ifloordiv__ = partialmethod(_update, operator.ifloordiv)
    __imod__ = partialmethod(_update, operator.imod)
    __ipow__ = partialmethod(_update, operator.ipow)
    __imatmul__ = partialmethod(_update, operator.imatmul)
    __iand__ = partialmethod(_update, operator.iand)
    __ior__ = partialmethod(_update, operator.ior)
    __ixor__ = partialmethod(_update, operator.ixor)
    __ilshift__ = partialmethod(_update, operator.ilshift)
    __irshift__ = partialmethod(_update, operator.irshift)

    def _compare(self, operate: Callable[[Any, Any], Any], other: Any) -> Any:
        return operate(self[...], other)

    # Without `__eq__` and `__ne__`, comparing with a number would test object identity.
    __eq__ = partialmethod(_compare, operator.eq)
    __ne__ = partialmethod(_compare, operator.ne)
    __lt__ = partialmethod(_compare, operator.lt)
    __le__ = partialmethod(_compare, operator.le)
    __gt__ = partialmethod(_compare, operator.gt)
    __ge__ = partialmethod(_compare, operator.ge)

    def __array__(self, dtype: np.typing.DTypeLike | None = None, copy: bool | None = None) -> NDArray[Any]:
        if copy is False:
            raise ValueError("a consistent table is read by copying, so copy=False is not supported")
        return np.asarray(self[...], dtype)

    def __iter__(self) -> NoReturn:
        raise TypeError(
            "a consistent table is not iterable, because its rows may change; iterate over table[...], which is a "
            "snapshot"
        )

    def __copy__(self) -> NDArray[Any]:
        return np.array(self[...])

    def __deepcopy__(self, memo: dict[int, Any]) -> NDArray[Any]:
        return np.array(self[...])

    def __reduce__(self) -> tuple[Any, ...]:
        return _attach_consistent, (_handle_of(self._memory), tuple(self._layout))

    def __repr__(self) -> str:
        return f"<ConsistentTable {self.dtype.name} {self.shape}: version {self.version}>"


def _attach_consistent(handle: tuple[int, int, str], layout: tuple[Any, ...]) -> ConsistentTable:
    found = _Layout(*layout)
    return ConsistentTable(_attach_memory(handle, ConsistentTable.num_bytes(found)), found)


def _prepare_libraries() -> None:
    prepare_senders()
    guard_dask(SharedTable)


def _fence() -> None:
    """Act as a memory fence, so that the CPU does not reorder memory accesses across this call.

    Python has no fence, so this function acquires and releases two locks in turn. An earlier access cannot move past
    the first release, and a later access cannot move ahead of the second acquire. x86-64 does not need the fence.
    """
    for _ in range(2):
        # Use a fresh lock. A reused lock could already be held in a forked child or in a signal handler, and deadlock.
        with new_lock():
            pass
