"""Names, locks and removal of the files in a checkpoint folder, for both remote targets.

The file names are part of the stored format: changing them would hide existing checkpoints.
"""

from __future__ import annotations

import fcntl
import os
from urllib.parse import quote, unquote

from gradquorum.core.checkpoint.files import sync_folder

_SUFFIX = ".safetensors"


def file_name(shared_name: str, suffix: str = _SUFFIX) -> str:
    """Return the name of a round's checkpoint file or, with another suffix, of a file beside it."""
    return quote(shared_name, safe="", errors="surrogatepass") + suffix


def shared_name_of(name: str) -> str | None:
    """Return the round whose checkpoint file has this name, or None for any other file."""
    try:
        shared_name = unquote(name.removesuffix(_SUFFIX), errors="surrogatepass")
    except UnicodeDecodeError:
        return None
    return shared_name if name == file_name(shared_name) else None


def try_lock(descriptor: int) -> bool:
    """Lock an open file exclusively, without waiting; return False if another owner holds the lock.

    Raises:
        OSError: the file system has no locks.
    """
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def is_same_file(descriptor: int, path: str) -> bool:
    """Return whether `path` still names the open file. A lock on a file that was replaced excludes nobody.

    Raises:
        FileNotFoundError: nothing is at `path`.
    """
    return os.path.samestat(os.fstat(descriptor), os.stat(path))


def remove_durably(path: str) -> None:
    """Remove a file and sync its folder, so that a crash cannot bring it back.

    Raises:
        OSError: it is missing or cannot be removed, or the folder cannot be synced.
    """
    os.unlink(path)
    sync_folder(os.path.dirname(path))
