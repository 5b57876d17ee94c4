"""Non-blocking locks between processes. A lock is released when its process exits. Windows has only `folder_lock`."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator

if sys.platform == "win32":
    import ctypes
    import msvcrt
    import tempfile
    import zlib

    _AT_ONCE, _EXCLUSIVE = 1, 2  # LOCKFILE_FAIL_IMMEDIATELY and LOCKFILE_EXCLUSIVE_LOCK
    _ERROR_LOCK_VIOLATION = 33
    _kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)

    @contextlib.contextmanager
    def folder_lock(folder: str, *, shared: bool) -> Iterator[bool]:
        """Try to lock a folder, and yield False if it is locked elsewhere.

        Windows cannot lock folders, so lock one byte of a temporary file instead, at an offset derived from the folder.
        """
        status = os.stat(folder)
        # This is Windows' OVERLAPPED structure. Its third field is the offset of the byte to lock.
        overlapped = (ctypes.c_uint64 * 4)(0, 0, zlib.crc32(f"{status.st_dev} {status.st_ino}".encode()), 0)
        with contextlib.ExitStack() as stack:
            is_free = True
            with contextlib.suppress(OSError):
                file = stack.enter_context(open(os.path.join(tempfile.gettempdir(), "gradquorum-folders.lock"), "ab"))
                handle = ctypes.c_void_p(msvcrt.get_osfhandle(file.fileno()))
                if _kernel32.LockFileEx(handle, _AT_ONCE if shared else _AT_ONCE | _EXCLUSIVE, 0, 1, 0, overlapped):
                    stack.callback(_kernel32.UnlockFileEx, handle, 0, 1, 0, overlapped)
                else:
                    is_free = ctypes.get_last_error() != _ERROR_LOCK_VIOLATION
            yield is_free

else:
    import fcntl

    @contextlib.contextmanager
    def folder_lock(folder: str, *, shared: bool) -> Iterator[bool]:
        """Try to lock a folder, and yield False if it is locked elsewhere. Yield True if locks are unsupported."""
        descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            is_free = True
            with contextlib.suppress(OSError):
                is_free = try_lock(descriptor, shared=shared)
            yield is_free
        finally:
            with contextlib.suppress(OSError):
                unlock(descriptor)  # Closing is not enough: a child forked meanwhile shares the lock.
            os.close(descriptor)


def try_lock(descriptor: int, *, shared: bool = False) -> bool:
    """Try to lock an open file, and return whether that succeeded. Duplicates of the descriptor share the lock.

    Raises:
        OSError: the file system does not support locks.
    """
    try:
        fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def unlock(descriptor: int) -> None:
    """Undo `try_lock`."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)


def try_lock_byte(descriptor: int, offset: int) -> bool:
    """Try to lock one byte of a file for this process, and return whether that succeeded."""
    try:
        fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, offset)
    except OSError:
        return False
    return True


def unlock_byte(descriptor: int, offset: int) -> None:
    """Undo `try_lock_byte`."""
    fcntl.lockf(descriptor, fcntl.LOCK_UN, 1, offset)
