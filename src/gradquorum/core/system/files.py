"""Reading, syncing and replacing files, with the same results on every system.

Windows refuses to replace a file that is open, and to open one that is being replaced. The other side is usually done
in a moment: it is a reader of the checkpoint, or a virus scanner. So there we try again for a while.
"""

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
"""These come from Windows, from file systems that sync no folders, and from folders that may not be read."""


def open_to_read(path: str) -> IO[bytes]:
    """Open a file. If it is a pipe, do not wait for a writer."""
    at_once = getattr(os, "O_NONBLOCK", 0)
    return _when_free(path, lambda: open(path, "rb", opener=lambda name, flags: os.open(name, flags | at_once)))


def replace(source: str | os.PathLike[str], target: str | os.PathLike[str]) -> None:
    """Rename a closed file, which takes the place of any other in one step.

    Raises:
        OSError: it could not be renamed. Both files are as they were.
    """
    _when_free(target, lambda: os.replace(source, target))


def _when_free(path: str | os.PathLike[str], use: Callable[[], R]) -> R:
    """Make a call that uses a file, and repeat it while Windows may be refusing it for another user of that file."""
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
                words = "it is protected, or another program has it open; close that, or use another path"
                raise PermissionError(errno.EACCES, words, os.fspath(path)) from error
        time.sleep(_POLL_SECONDS)


def sync_file(file: IO[bytes]) -> None:
    """Make what has been written to a file survive a power cut."""
    file.flush()
    os.fsync(file.fileno())
    if not is_windows() and hasattr(fcntl, "F_FULLFSYNC"):  # On macOS the data is still in the drive's cache.
        with contextlib.suppress(OSError):  # Not all file systems have it.
            fcntl.fcntl(file, fcntl.F_FULLFSYNC)


def sync_folder(folder: str | os.PathLike[str]) -> None:
    """Make the creation, renaming and removal of files in a folder survive a power cut, where the system can.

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
    """Tell whether a write has failed because nobody reads the pipe. Windows reports an invalid argument for that."""
    if is_windows() and isinstance(error, OSError) and error.errno == errno.EINVAL:
        return error.filename is None
    return isinstance(error, BrokenPipeError)
