"""Validation of a server's socket path, and the advice for a path at which no server listens."""

from __future__ import annotations

import os
import shlex

from gradquorum.core.errors import InvalidArgumentError, show
from gradquorum.core.inputs.paths import is_url

KEY_SUFFIX = ".key"
DIRECTORY_PREFIX = "gradquorum-"
"""The name prefix of generated directories."""
_MAX_PATH_BYTES = 107
"""Linux's limit on the path of a Unix socket."""


def as_path(address: str | os.PathLike[str]) -> str:
    """Return the absolute path of a socket.

    Raises:
        InvalidArgumentError: `address` is not a valid path for a Unix socket.
    """
    if not isinstance(address, (str, os.PathLike)) or isinstance(os.fspath(address), bytes):
        raise InvalidArgumentError(f"address: expected a path, got {show(address)}")
    if "://" in os.fspath(address) or is_url(os.fspath(address)):
        raise InvalidArgumentError(
            f"address: expected the path of a Unix socket, got the URL {os.fspath(address)!r}: a server accepts only "
            "processes on its own machine; for several machines, pass target='ray'"
        )
    path = os.path.abspath(os.path.expanduser(address))
    if len(os.fsencode(path)) + len(KEY_SUFFIX) > _MAX_PATH_BYTES or "\0" in path:
        raise InvalidArgumentError(
            f"address: expected the path of a Unix socket, at most {_MAX_PATH_BYTES - len(KEY_SUFFIX)} bytes, "
            f"got {path!r}"
        )
    return path


def no_server_advice(path: str) -> str:
    """Return the advice that ends a "no server" error message."""
    if os.path.isdir(path):
        return "; this is a folder, but an address must be the path of a socket"
    folder = os.path.dirname(path)
    # A generated directory is removed when its server ends.
    if os.path.basename(folder).startswith(DIRECTORY_PREFIX) and not os.path.exists(folder):
        return "; it has ended"
    start = f"gradquorum serve --address {shlex.quote(path)}, or gradquorum.Server(...) in a program"
    return f"; it has ended or was never started (to start one: {start})"
