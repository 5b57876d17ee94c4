"""Reading, syncing and replacing files, with the same results on every system."""

from __future__ import annotations

import contextlib
import errno
import os
import sys
import time
from collections.abc import Callable
from typing import IO, TypeVar

from gradquorum.core.system.clock import Deadline
from gradquorum.core.system.support import is_windows

if sys.platform != "win32":
    import fcntl

R = TypeVar("R")

_PATIENCE_SECONDS = 10.0
_POLL_SECONDS = 0.01
_CANNOT_SYNC = {errno.EINVAL, errno.ENOTSUP, errno.ENOSYS, errno.EBADF, errno.EACCES, errno.EPERM}
"""The errors that mean a folder cannot be synced: on Windows, on some file systems, or without read permission."""


def open_to_read(path: str) -> IO[bytes]:
    """Open a file for reading. If it is a pipe, do not wait for a writer."""
    at_once = getattr(os, "O_NONBLOCK", 0)
    return _retry_if_busy(path, lambda: open(path, "rb", opener=lambda name, flags: os.open(name, flags | at_once)))


def replace(source: str | os.PathLike[str], target: str | os.PathLike[str]) -> None:
    """Rename a closed file, atomically replacing any existing target.

    Raises:
        OSError: the rename failed. Both files are unchanged.
    """
    _retry_if_busy(target, lambda: os.replace(source, target))


def _retry_if_busy(path: str | os.PathLike[str], use: Callable[[], R]) -> R:
    """Call `use`, and retry on Windows while another program may have the file open.

    Windows cannot replace a file that is open, or open a file that is being replaced. The program that is using the
    file, such as a checkpoint reader or a virus scanner, usually finishes quickly.
    """
    deadline = Deadline(_PATIENCE_SECONDS)
    while True:
        try:
            return use()
        except PermissionError as error:
            if not is_windows():
                raise
            if os.path.isdir(path):
                raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), os.fspath(path)) from None
            if deadline.passed:
                words = "the file is protected, or another program has it open; close that program, or use another path"
                raise PermissionError(errno.EACCES, words, os.fspath(path)) from error
        time.sleep(_POLL_SECONDS)


def sync_file(file: IO[bytes]) -> None:
    """Flush a file to disk, so that its content survives a power failure."""
    file.flush()
    os.fsync(file.fileno())
    if not is_windows() and hasattr(fcntl, "F_FULLFSYNC"):  # macOS's `fsync` leaves data in the drive's cache.
        with contextlib.suppress(OSError):  # Not all file systems support it.
            fcntl.fcntl(file, fcntl.F_FULLFSYNC)


def sync_folder(folder: str | os.PathLike[str]) -> None:
    """Flush a folder's entries to disk where supported, so that creations, renames and removals are durable.

    Raises:
        OSError: the folder is missing, or the disk has failed.
    """
    try:
        opened = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(opened)
        finally:
            os.close(opened)
    except OSError as error:
        if error.errno not in _CANNOT_SYNC:
            raise


def is_broken_pipe(error: BaseException) -> bool:
    """Return whether a write failed because the pipe has no reader. Windows reports that as EINVAL."""
    if is_windows() and isinstance(error, OSError) and error.errno == errno.EINVAL:
        return error.filename is None
    return isinstance(error, BrokenPipeError)
