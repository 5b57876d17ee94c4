"""The secret keys with which clients authenticate.

Unless the user supplies a key, the server generates one and writes it to the key file beside its socket. Only this user
can read that file.
"""

from __future__ import annotations

import errno
import os
import secrets
import stat

from gradquorum.core.errors import AuthenticationError, InvalidArgumentError, UnavailableError, no_descriptor
from gradquorum.core.system.signals import HeldSignals
from gradquorum.core.system.sockets import is_from_signal_handler
from gradquorum.targets.server.protocol.paths import KEY_SUFFIX, no_server_advice
from gradquorum.targets.server.protocol.routes import followed_route

_KEY_BYTES = 32
_MARK = b"gradquorum server\n"
"""The prefix of generated keys. It distinguishes a dead server's key file from an unrelated file."""
_MAX_KEY_BYTES = 4096
_ROOT = 0  # The user id of root.

_keys: dict[str, bytes] = {}
"""The keys that the user supplied, by socket path."""


def new_key() -> bytes:
    """Return a random key."""
    return _MARK + secrets.token_bytes(_KEY_BYTES)


def check_key(authkey: bytes | None) -> None:
    """Validate an authentication key from the user.

    Raises:
        InvalidArgumentError: the key is neither None nor non-empty bytes.
    """
    if authkey is not None and (not isinstance(authkey, bytes) or not authkey):
        got = "b''" if isinstance(authkey, bytes) else type(authkey).__name__  # Never show the key itself.
        raise InvalidArgumentError(f"authkey: expected non-empty bytes or None; got {got}")


def remember_key(path: str, key: bytes | None) -> None:
    """Remember a server's key. None forgets it, so that the key file beside the socket is used."""
    if key is None:
        _keys.pop(path, None)
    else:
        _keys[path] = key


def known_key(path: str) -> bytes | None:
    """Return the key that the user gave for a server."""
    return _keys.get(path)


def find_key(path: str) -> bytes:
    """Return a server's key: the one that the user supplied, or else the one in the key file.

    Raises:
        UnavailableError: no key is available to this user.
        ResourceExhaustedError: this process can open no more files.
    """
    if route := followed_route(path):
        return route.key
    return known_key(path) or _read_key(path)


def _read_key(path: str) -> bytes:
    """Read the key file beside a socket. Raise as `find_key` does."""
    try:
        with HeldSignals() as signals:
            signals.hold()  # Ctrl-C in the opener would leak the descriptor, which `open` does not own yet.
            with open(path + KEY_SUFFIX, "rb", opener=open_nonblocking) as file:
                owner = os.fstat(file.fileno()).st_uid
                key = file.read(_MAX_KEY_BYTES)
    except OSError as error:
        if is_from_signal_handler(error):
            raise
        if error.errno in (errno.EMFILE, errno.ENFILE):  # This process is at fault, not the server.
            raise no_descriptor("this process", error) from error
        kind = AuthenticationError if isinstance(error, PermissionError) else UnavailableError
        raise kind(f"no server at {path}, or this user cannot access it: {error}{no_server_advice(path)}") from error
    if owner not in (os.geteuid(), _ROOT):
        raise AuthenticationError(
            f"the server at {path} belongs to another user (uid {owner}), who would get your gradients; if it is "
            "the right one, call gradquorum.connect(address, authkey) with its key first"
        )
    if not key:
        raise AuthenticationError(
            f"the server at {path} requires a key: call gradquorum.connect(address, authkey) first, or on the command "
            "line pass --authkey-file"
        )
    return key


def open_nonblocking(path: str, flags: int) -> int:
    """Open a file without blocking, even if it is a named pipe."""
    return os.open(path, flags | os.O_NONBLOCK)


def is_key_file(file: int) -> bool:
    """Return whether a file can be this user's key file. A key file is empty if the user supplied the key."""
    status = os.fstat(file)
    is_ours = status.st_uid == os.geteuid() and stat.S_ISREG(status.st_mode)
    return is_ours and os.pread(file, len(_MARK), 0) in (b"", _MARK)
