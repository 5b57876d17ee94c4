"""Creates and removes the directory of a server's socket and key file.

If the user gives no address, the server generates a temporary directory.
"""

from __future__ import annotations

import contextlib
import glob
import itertools
import os
import shlex
import tempfile
import time

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.file_locks import try_lock
from gradquorum.targets.server.protocol.keys import is_key_file, open_nonblocking
from gradquorum.targets.server.protocol.paths import DIRECTORY_PREFIX, KEY_SUFFIX, as_path

SOCKET_NAME = "server"
"""The name of the socket in a generated directory."""
_DEAD_AFTER_SECONDS = 60.0
"""Only key files older than this are cleaned up, because a starting server may not have locked its file yet."""


def make_temporary_directory() -> str:
    """Create a directory for a socket. Fall back to /tmp if the path of TMPDIR is too long for a socket."""
    _remove_dead_directories()
    directory = tempfile.mkdtemp(prefix=DIRECTORY_PREFIX)
    try:
        as_path(os.path.join(directory, SOCKET_NAME))
    except InvalidArgumentError:
        os.rmdir(directory)
        return tempfile.mkdtemp(prefix=DIRECTORY_PREFIX, dir="/tmp")
    return directory


def _remove_dead_directories() -> None:
    """Remove the directories that killed servers have left behind."""
    folders = {tempfile.gettempdir(), "/tmp"}  # `make_temporary_directory` uses these folders.
    pattern = os.path.join(f"{DIRECTORY_PREFIX}*", SOCKET_NAME + KEY_SUFFIX)
    places = [glob.glob(os.path.join(glob.escape(folder), pattern)) for folder in folders]
    for name in itertools.chain(*places):
        with (
            contextlib.suppress(OSError),  # The file may be another user's, or already gone.
            open(name, "rb", opener=open_nonblocking) as file,
        ):
            is_old = time.time() - os.fstat(file.fileno()).st_mtime > _DEAD_AFTER_SECONDS
            if is_old and is_key_file(file.fileno()) and try_lock(file.fileno()):  # A live server holds the lock.
                remove_server_directory(os.path.dirname(name))


def remove_server_directory(directory: str) -> None:
    """Remove a server's files, and their directory if it is then empty."""
    socket_path = os.path.join(directory, SOCKET_NAME)
    try_unlink(socket_path)
    try_unlink(socket_path + KEY_SUFFIX)
    with contextlib.suppress(OSError):
        os.rmdir(directory)


def make_folder(folder: str) -> str | None:
    """Create an address's folder with access for this user only. Return it, or None if it already exists."""
    try:
        os.mkdir(folder, 0o700)
    except FileExistsError:
        return None
    except OSError as error:
        raise InvalidArgumentError(
            f"address: the folder {folder} does not exist and cannot be created: {error.strerror}; create it with "
            f"mkdir -p {shlex.quote(folder)}, or pass another path"
        ) from error
    return folder


def try_unlink(path: str) -> None:
    """Remove a file, and ignore any failure."""
    with contextlib.suppress(OSError):
        os.unlink(path)
