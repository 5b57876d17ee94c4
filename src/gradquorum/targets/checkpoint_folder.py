"""File naming and removal in the folder where a gradquorum server or a Ray cluster saves its accumulators.

An accumulator's file names begin with its `shared_name`, percent-encoded. Do not change this naming, or existing
checkpoints will no longer be found.
"""

from __future__ import annotations

import os
import re
import stat
from urllib.parse import quote, unquote

from gradquorum.core.checkpoint.container import MAX_HEADER_BYTES
from gradquorum.core.system.files import sync_folder

_SUFFIX = ".safetensors"
_PARAMETERS_FILE = re.compile(r"(manifest|rows-[0-9a-f]{16}-[0-9]+)\.safetensors")
"""The names of the files in which `gradquorum.Parameters` saves a model's tables, possibly in the same folder."""


def file_name(shared_name: str, suffix: str) -> str:
    """Return the name of a file that belongs to an accumulator."""
    return quote(shared_name, safe="", errors="surrogatepass") + suffix


def checkpoint_name(folder: str, shared_name: str) -> str:
    """Return the name of an accumulator's checkpoint file.

    If the file name could collide with a file of `gradquorum.Parameters`, its first letter is percent-encoded too. An
    accumulator that is already saved without this extra encoding keeps its file name.
    """
    name = file_name(shared_name, _SUFFIX)
    if not _PARAMETERS_FILE.fullmatch(name):
        return name
    escaped = f"%{ord(name[0]):02X}{name[1:]}"
    is_plain = not os.path.lexists(os.path.join(folder, escaped)) and _may_hold_accumulator(os.path.join(folder, name))
    return name if is_plain else escaped


def _may_hold_accumulator(path: str) -> bool:
    """Return True if a file has the header of an accumulator's checkpoint, or if the file exists but is unreadable."""
    try:
        if not stat.S_ISREG(os.stat(path).st_mode):
            return False
        with open(path, "rb") as file:
            return b'"gradquorum.round"' in file.read(min(int.from_bytes(file.read(8), "little"), MAX_HEADER_BYTES))
    except OSError as error:
        return not isinstance(error, FileNotFoundError)


def shared_name_of(folder: str, name: str) -> str | None:
    """Return the shared name of the accumulator that is saved in the file `name`, or None for any other file."""
    try:
        shared_name = unquote(name.removesuffix(_SUFFIX), errors="surrogatepass")
    except UnicodeDecodeError:
        return None
    return shared_name if name == checkpoint_name(folder, shared_name) else None


def is_same_file(descriptor: int, path: str) -> bool:
    """Return whether `path` still names the open file. Callers use this to detect a replaced lock file.

    Raises:
        FileNotFoundError: `path` does not exist.
    """
    return os.path.samestat(os.fstat(descriptor), os.stat(path))


def remove_durably(path: str) -> None:
    """Remove a file and sync its folder, so that a crash cannot bring it back.

    Raises:
        OSError: the file is missing or cannot be removed, or the folder cannot be synced.
    """
    os.unlink(path)
    sync_folder(os.path.dirname(path))
