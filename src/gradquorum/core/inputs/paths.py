"""Validation of the paths that users pass for files and folders."""

from __future__ import annotations

import os
import re

from gradquorum.core.errors import InvalidArgumentError, show

_URL = re.compile(r"[A-Za-z][A-Za-z0-9+.-]+(::[A-Za-z0-9+.-]+)*:/")
"""Matches the start of a URL. One slash suffices, because `pathlib` drops the second. One letter is a Windows drive."""


def is_url(text: str) -> bool:
    """Return whether a path is really a URL."""
    return _URL.match(text) is not None


def check_path(what: str | None, path: object, expected: str = "a file path") -> str:
    """Return a local path as a string, with a leading ``~`` expanded. The path need not exist.

    An error begins with `what`, the argument's name. Pass None if the caller shows that name itself.

    Raises:
        InvalidArgumentError: `path` is not a path, or is a URL.
    """
    where = "" if what is None else f"{what}: "
    text = os.fsdecode(path) if isinstance(path, str | bytes | os.PathLike) else ""
    if not text or "\0" in text:
        raise InvalidArgumentError(f"{where}expected {expected}, got {show(path)}")
    if is_url(text):
        if os.path.lexists(text):
            advice = f"to use the local data of that name, pass {os.path.abspath(text)!r}"
        else:
            advice = "use a local disk or a mounted file system, and copy the files to or from there"
        raise InvalidArgumentError(f"{where}expected {expected}, got the URL {text!r}; {advice}")
    if os.path.lexists(text):  # A checkpoint may be in a folder that is really named "~".
        return text
    return os.path.expanduser(text)


def check_folder(what: str, folder: object) -> str:
    """Like `check_path`, but return an absolute path, which stays valid if the working directory changes."""
    return os.path.abspath(check_path(what, folder, "the path of a folder"))
