"""Anonymous shared memory that is freed once no process uses it, and handles by which other processes find it.

The memory is a Linux memfd, or *memory file*. It has no path in any file system, so nothing is left behind when the
processes exit, even after a crash. In contrast, `multiprocessing.shared_memory` creates a file that must be unlinked,
and its resource tracker unlinks that file as soon as any attached process exits.
"""

from __future__ import annotations

import errno
import mmap
import os
import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar

from gradquorum.core.errors import GradQuorumError, ResourceExhaustedError, UnavailableError, no_descriptor
from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.memory import LARGE_BYTES, limit_bytes
from gradquorum.core.system.support import require_processes

if sys.platform != "win32":
    import fcntl

T = TypeVar("T")

# These are Linux's constants. A Python built against an old C library, such as conda's, does not define them.
_MEMFD_FLAGS = 0x1 | 0x2  # MFD_CLOEXEC, MFD_ALLOW_SEALING
_F_ADD_SEALS = 1033
_SEALS = 0x1 | 0x2 | 0x4  # F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_GROW

_entered: dict[tuple[str, int], int] = {}
"""The descriptor that each running `MemoryFile.exclusively` call uses as its lock, by memfd name and thread id."""


def _after_fork() -> None:
    for descriptor in _entered.values():
        os.close(descriptor)  # The child's copy would keep the lock held if the parent were killed.
    _entered.clear()  # New threads in the child may reuse the ids of the parent's threads.


at_fork(after_in_child=_after_fork)


def make_sealed(name: str, num_bytes: int, *, reserve: bool) -> int:
    """Create a zero-filled memfd of fixed size, and return its descriptor. The caller must close it.

    The memfd is *sealed*: its size cannot change. Otherwise another process could shrink it, and this process would
    crash with SIGBUS on reading the lost pages.

    Args:
        name: the name that `/proc` shows. It need not be unique.
        num_bytes: the size, 1 or more.
        reserve: whether to allocate all pages now. Otherwise Linux allocates each page on its first write, and kills a
            process if no memory is left.

    Raises:
        ResourceExhaustedError: there is no memory, or no free file descriptor.
    """
    try:
        descriptor = _create_memfd(name)
        try:
            os.posix_fallocate(descriptor, 0, num_bytes) if reserve else os.ftruncate(descriptor, num_bytes)
            fcntl.fcntl(descriptor, _F_ADD_SEALS, _SEALS)
        except BaseException:
            os.close(descriptor)
            raise
    except (OSError, OverflowError) as error:
        words = f"no shared memory: {error}; nothing has changed"
        if isinstance(error, OSError) and error.errno == errno.EFBIG:
            words += ". Shared memory and keyed tables count as files, so run the program with `ulimit -f unlimited`"
        raise ResourceExhaustedError(words, needed_bytes=num_bytes) from error
    return descriptor


def _create_memfd(name: str) -> int:
    """Return a new memfd. Fall back to the C library if this Python was built without `os.memfd_create`."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, _MEMFD_FLAGS)
    import ctypes

    create = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)
    if create is None:
        raise GradQuorumError("sharing memory between processes needs memfd_create, which requires glibc 2.27 or later")
    descriptor: int = create(os.fsencode(name), _MEMFD_FLAGS)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def map_shared(descriptor: int, num_bytes: int) -> mmap.mmap:
    """Map a memory file with `MAP_SHARED`, so that writes are visible to other processes.

    Raises:
        ResourceExhaustedError: this process is out of address space.
    """
    return _map(descriptor, num_bytes, mmap.MAP_SHARED)


def map_private(descriptor: int, num_bytes: int) -> mmap.mmap:
    """Map a memory file copy-on-write, so that writes are private to this process.

    Raises:
        ResourceExhaustedError: this process is out of address space.
    """
    return _map(descriptor, num_bytes, mmap.MAP_PRIVATE)


def _map(descriptor: int, num_bytes: int, flags: int) -> mmap.mmap:
    try:
        return mmap.mmap(descriptor, num_bytes, flags=flags, prot=mmap.PROT_READ | mmap.PROT_WRITE)
    except (OSError, ValueError, OverflowError) as error:
        if isinstance(error, OSError) and error.errno == errno.EMFILE:  # Each mmap object duplicates the descriptor.
            raise no_descriptor("this process", error) from error
        raise ResourceExhaustedError(f"out of address space: {error}", needed_bytes=num_bytes) from error


class MemoryFile:
    """A sealed and mapped memfd. Its descriptor is closed once nothing references the mapping."""

    __slots__ = ("_descriptor", "_name", "is_new", "map")

    def __init__(self, descriptor: int, name: str, num_bytes: int, private: bool = False) -> None:
        self._descriptor = descriptor
        self._name = name
        self.is_new = False
        """Whether this object created the memory, rather than attached to it."""
        try:
            self.map = (map_private if private else map_shared)(descriptor, num_bytes)
        except BaseException:
            os.close(descriptor)
            raise
        # Tie the descriptor to the mapping, because views of the mapping can outlive this object.
        weakref.finalize(self.map, os.close, descriptor).atexit = False

    @classmethod
    def create(cls, num_bytes: int, *, mapped_bytes: int | None = None) -> MemoryFile:
        """Create zero-filled memory of at least one byte. If `mapped_bytes` is given, map only that many bytes.

        Raises:
            ResourceExhaustedError: memory of that size is not available.
            UnsupportedSystemError: this is not Linux.
        """
        require_processes("shared_table", "let threads share a NumPy array")
        # Compare with the process's memory limit, not with the free memory, because unwritten pages cost nothing.
        if num_bytes >= LARGE_BYTES and num_bytes > (limit := limit_bytes()):
            raise ResourceExhaustedError(
                f"shape: the table needs {num_bytes} bytes, but this process may use at most {limit} bytes of memory; "
                "make the table smaller, or raise the container's or job's memory limit",
                needed_bytes=num_bytes,
            )
        name = f"gradquorum-{os.urandom(16).hex()}"  # `attach` verifies this unique name.
        num_bytes = max(num_bytes, 1)
        memory = cls(make_sealed(name, num_bytes, reserve=False), name, mapped_bytes or num_bytes)
        memory.is_new = True
        return memory

    @classmethod
    def attach(cls, handle: MemoryHandle, num_bytes: int, *, private: bool = False) -> MemoryFile:
        """Map the memory that a handle refers to, in any process. With `private`, map it copy-on-write.

        Raises:
            UnavailableError: the handle's process no longer has the memory.
            ResourceExhaustedError: this process is out of address space or file descriptors.
        """
        require_processes("shared_table", "let threads share a NumPy array")
        path = f"/proc/{int(handle.process)}/fd/{int(handle.descriptor)}"
        try:
            found = _name_of(path)  # Check before opening: the descriptor may have been reused.
            descriptor = _open(path) if found == handle.name else -1
        except OSError as error:
            raise handle.lost(error.strerror) from error
        if descriptor < 0 or _name_of(f"/proc/self/fd/{descriptor}") != handle.name:
            if descriptor >= 0:
                os.close(descriptor)
            raise handle.lost(f"descriptor {handle.descriptor} of that process now refers to another file")
        return cls(descriptor, handle.name, num_bytes, private)

    def handle(self) -> MemoryHandle:
        """Return a handle for other processes. It is valid for as long as this process has the memory."""
        return MemoryHandle(os.getpid(), self._descriptor, self._name)

    def exclusively(self, call: Callable[..., T], *arguments: Any) -> T:
        """Run `call` under an exclusive lock across threads and processes. A process's exit releases the lock.

        Raises:
            GradQuorumError: this thread is already inside this method for the same memory.
            ResourceExhaustedError: this process can open no more files.
        """
        entry = self._name, threading.get_ident()
        if entry in _entered:
            raise GradQuorumError(
                "shared_table: this write would deadlock, because a signal handler or the values' `__array__` method "
                "started it during another write in the same thread; write afterwards, or from another thread"
            )
        # Reopen the file each time: threads and forked children that share an open file would also share its flock.
        descriptor = _open(f"/proc/self/fd/{self._descriptor}")
        try:
            _entered[entry] = descriptor
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            return call(*arguments)
        finally:  # The nested `finally` closes the descriptor even if Ctrl-C arrives during the unlock.
            try:
                fcntl.flock(descriptor, fcntl.LOCK_UN)  # Closing is not enough if a forked child shares the lock.
            finally:
                del _entered[entry]
                os.close(descriptor)


class MemoryHandle(NamedTuple):
    """The address by which another process finds a memory file.

    That process opens the descriptor through /proc, and verifies the name. So a handle can be unpickled any number of
    times, for as long as the handle's process keeps the memfd open. A handle works in a forked or spawned child, and in
    an unrelated process of the same user. We avoid `multiprocessing.reduction.DupFd`: to reach a process that is
    already running, it needs a thread and a socket in the sender, and its handle can be used only once.
    """

    process: int
    """The id of the process that has the memory file open."""
    descriptor: int
    """The file descriptor in that process."""
    name: str
    """The memfd's unique name. It detects a descriptor that has been reused for another file."""

    def is_valid(self) -> bool:
        """Return whether the process is alive and still has the memory."""
        try:
            return _name_of(f"/proc/{self.process}/fd/{self.descriptor}") == self.name
        except OSError:
            return False

    def in_this_process(self) -> MemoryHandle:
        """Return this process's own handle to the same memory, or this handle if there is none."""
        own = (MemoryHandle(os.getpid(), int(number), self.name) for number in os.listdir("/proc/self/fd"))
        return next((handle for handle in own if handle.is_valid()), self)

    def lost(self, reason: str | None) -> UnavailableError:
        """Return the error to raise when the memory cannot be found."""
        return UnavailableError(
            f"shared_table: process {self.process}, which pickled the table, no longer has it: {reason}. "
            "Keep the table alive in that process until it has been unpickled. If that process is in another PID "
            "namespace, such as another container, run both processes in the same one"
        )


def _open(path: str) -> int:
    try:
        return os.open(path, os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):  # Keep `attach` from reporting these as lost memory.
            raise no_descriptor("this process", error) from error
        raise


def _name_of(path: str) -> str:
    """Return the name with which the memfd at this path was created."""
    return os.readlink(path).removeprefix("/memfd:").removesuffix(" (deleted)")
