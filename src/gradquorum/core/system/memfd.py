"""Shared memory that has no name and outlives no process: a memory file, and handles by which others find it.

It is a memfd: no name in any file system, so nothing is left when the last process that has it is gone, however
that came about. (`multiprocessing.shared_memory` makes a file that somebody must unlink; its resource tracker unlinks
it under the others as soon as one process that attached ends.) Its size is sealed: whoever maps it can be given wrong
numbers by another who maps it, but never a fault.

A handle says where the memory is found: descriptor N of process P, opened through /proc, and how it is to be called
there. So it may be unpickled any number of times, in a child of any start method as in an unrelated process of the same
user, as long as P has the table. (`multiprocessing.reduction.DupFd` works for children while they are started only;
elsewhere it needs a thread and a socket in the sender, and its handle can be used once.)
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

# Linux's own numbers: a Python that was built for an old C library, as conda's is, does not have their names.
_MEMFD_FLAGS = 0x1 | 0x2  # MFD_CLOEXEC, MFD_ALLOW_SEALING
_F_ADD_SEALS = 1033
_SEALS = 0x1 | 0x2 | 0x4  # F_SEAL_SEAL, F_SEAL_SHRINK, F_SEAL_GROW

_entered: dict[tuple[str, int], int] = {}
"""The names of memory and the threads that are in `MemoryFile.exclusively`, and the descriptor each has locked."""


def _after_fork() -> None:
    for descriptor in _entered.values():
        os.close(descriptor)  # else a lock would outlive a parent that is killed now
    _entered.clear()  # new threads here get the numbers of those that are not here


at_fork(after_in_child=_after_fork)


def make_sealed(name: str, num_bytes: int, *, reserve: bool) -> int:
    """Return the descriptor of new memory of zeros, whose size nobody can change. The caller closes it.

    Args:
        name: what `/proc` says it is; need not be unique.
        num_bytes: 1 or more.
        reserve: whether to get all of it now. If not, Linux gets each page when it is first written to, and kills a
            process if there is none.

    Raises:
        ResourceExhaustedError: there is no memory, or no descriptor.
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
    """Return a new memfd, straight from the C library if this Python was built without `os.memfd_create`."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name, _MEMFD_FLAGS)
    import ctypes

    create = getattr(ctypes.CDLL(None, use_errno=True), "memfd_create", None)
    if create is None:
        raise GradQuorumError("several processes need memfd_create, which glibc has from 2.27 on and this one has not")
    descriptor: int = create(os.fsencode(name), _MEMFD_FLAGS)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def map_shared(descriptor: int, num_bytes: int) -> mmap.mmap:
    """Map a memory file: what one side writes the other reads.

    Raises:
        ResourceExhaustedError: there is no address space.
    """
    return _map(descriptor, num_bytes, mmap.MAP_SHARED)


def map_private(descriptor: int, num_bytes: int) -> mmap.mmap:
    """Map a memory file such that what is written here is seen here only; raises like `map_shared`."""
    return _map(descriptor, num_bytes, mmap.MAP_PRIVATE)


def _map(descriptor: int, num_bytes: int, flags: int) -> mmap.mmap:
    try:
        return mmap.mmap(descriptor, num_bytes, flags=flags, prot=mmap.PROT_READ | mmap.PROT_WRITE)
    except (OSError, ValueError, OverflowError) as error:
        if isinstance(error, OSError) and error.errno == errno.EMFILE:  # a mapping keeps a descriptor of its own
            raise no_descriptor("this process", error) from error
        raise ResourceExhaustedError(f"no address space: {error}", needed_bytes=num_bytes) from error


class MemoryFile:
    """A sealed memfd, mapped. Its descriptor is closed when nothing refers to the mapping any more."""

    __slots__ = ("_descriptor", "_name", "map")

    def __init__(self, descriptor: int, name: str, num_bytes: int, private: bool = False) -> None:
        self._descriptor = descriptor
        self._name = name
        try:
            self.map = (map_private if private else map_shared)(descriptor, num_bytes)
        except BaseException:
            os.close(descriptor)
            raise
        weakref.finalize(self.map, os.close, descriptor).atexit = False  # views outlive us, not the mapping

    @classmethod
    def create(cls, num_bytes: int, *, mapped_bytes: int | None = None) -> MemoryFile:
        """Make memory of zeros, at least a byte. With `mapped_bytes`, `map` has only its beginning.

        Raises:
            ResourceExhaustedError: there is none of that size.
            UnsupportedSystemError: this is not Linux.
        """
        require_processes("shared_table", "let threads share a NumPy array")
        # Not the memory that is left: pages that nobody writes to cost nothing.
        if num_bytes >= LARGE_BYTES and num_bytes > (limit := limit_bytes()):
            raise ResourceExhaustedError(
                f"shape: expected a table that fits into the {limit} bytes of memory that this process may use, got "
                f"one of {num_bytes}; make it smaller, or raise the container's or job's limit",
                needed_bytes=num_bytes,
            )
        name = f"gradquorum-{os.urandom(16).hex()}"  # by which `attach` knows it again
        num_bytes = max(num_bytes, 1)
        return cls(make_sealed(name, num_bytes, reserve=False), name, mapped_bytes or num_bytes)

    @classmethod
    def attach(cls, handle: MemoryHandle, num_bytes: int, *, private: bool = False) -> MemoryFile:
        """Map what another process, or this one, has; if `private`, as `map_private` does.

        Raises:
            UnavailableError: it is not there any more.
            ResourceExhaustedError: there is no address space, or this process can open no more files.
        """
        require_processes("shared_table", "let threads share a NumPy array")
        path = f"/proc/{int(handle.process)}/fd/{int(handle.descriptor)}"
        try:
            found = _name_of(path)  # before it is opened: the number may be another file's by now
            descriptor = _open(path) if found == handle.name else -1
        except OSError as error:
            raise handle.lost(error.strerror) from error
        if descriptor < 0 or _name_of(f"/proc/self/fd/{descriptor}") != handle.name:
            if descriptor >= 0:
                os.close(descriptor)
            raise handle.lost(f"descriptor {handle.descriptor} of that process is another file")
        return cls(descriptor, handle.name, num_bytes, private)

    def handle(self) -> MemoryHandle:
        """Return where another process finds this memory, as long as this process has it."""
        return MemoryHandle(os.getpid(), self._descriptor, self._name)

    def exclusively(self, call: Callable[..., T], *arguments: Any) -> T:
        """Make a call while no other thread or process makes one here. A lock ends with its process.

        Raises:
            GradQuorumError: this thread is in here already.
            ResourceExhaustedError: this process can open no more files.
        """
        entry = self._name, threading.get_ident()
        if entry in _entered:
            raise GradQuorumError(
                "shared_table: this write would wait for ever: it was made by a signal handler, or by `__array__` of "
                "the values, during another write of the same thread; make it afterwards or in another thread"
            )
        # Opened anew each time, as such a lock is shared by all that have the same open file: threads, forked children.
        descriptor = _open(f"/proc/self/fd/{self._descriptor}")
        try:
            _entered[entry] = descriptor
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            return call(*arguments)
        finally:  # Ctrl-C can come after each call of these, but not before
            try:
                fcntl.flock(descriptor, fcntl.LOCK_UN)  # a child forked meanwhile may have the descriptor, too
            finally:
                del _entered[entry]
                os.close(descriptor)


class MemoryHandle(NamedTuple):
    """The address by which another process finds a memory file."""

    process: int
    """Its number."""
    descriptor: int
    """Of that process."""
    name: str
    """Of the memory file: that number may be another file's by now."""

    def is_valid(self) -> bool:
        """Tell whether that process lives and still has the memory."""
        try:
            return _name_of(f"/proc/{self.process}/fd/{self.descriptor}") == self.name
        except OSError:
            return False

    def lost(self, reason: str | None) -> UnavailableError:
        """Return the error of who does not find it."""
        return UnavailableError(
            f"shared_table: process {self.process}, which pickled the table, does not have it any more: {reason}. "
            "Keep the table there until it has been unpickled"
        )


def _open(path: str) -> int:
    try:
        return os.open(path, os.O_RDWR | os.O_CLOEXEC)
    except OSError as error:
        if error.errno in (errno.EMFILE, errno.ENFILE):  # says nothing of the memory
            raise no_descriptor("this process", error) from error
        raise


def _name_of(path: str) -> str:
    """Return the name under which the memfd at this path was made."""
    return os.readlink(path).removeprefix("/memfd:").removesuffix(" (deleted)")
