"""Reserves an address for a server, and listens at it."""

from __future__ import annotations

import contextlib
import os
import socket
import stat

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.file_locks import try_lock
from gradquorum.targets.server.protocol.directories import (
    SOCKET_NAME,
    make_folder,
    make_temporary_directory,
    remove_server_directory,
    try_unlink,
)
from gradquorum.targets.server.protocol.keys import check_key, is_key_file, new_key, remember_key
from gradquorum.targets.server.protocol.paths import KEY_SUFFIX, as_path
from gradquorum.targets.server.protocol.routes import Route, own_routes
from gradquorum.targets.server.protocol.sockets import is_answered

_MAX_BACKLOG = 2**16 - 1
"""The requested listen backlog. Linux caps it at net.core.somaxconn."""


class Address:
    """A server's socket and key file. A lock on the key file reserves the address for the server's lifetime.

    A missing parent folder is created with access for this user only. That folder remains after the server ends.
    """

    def __init__(self, address: str | os.PathLike[str] | None, authkey: bytes | None) -> None:
        check_key(authkey)
        self._directory: str | None = None
        self._route_descriptor = -1
        self._route: Route | None = None
        if address is None:
            self._directory = make_temporary_directory()
            address = os.path.join(self._directory, SOCKET_NAME)
        made: str | None = None
        try:
            self.path = as_path(address)
            made = make_folder(os.path.dirname(self.path))
            self._pid = os.getpid()
            self._lock = self._lock_key_file()  # This is the key file's descriptor.
            try:
                self._check_free()
                os.fchmod(self._lock, 0o600)
                self.key = authkey or new_key()
                os.ftruncate(self._lock, 0)
                if authkey is None:
                    os.write(self._lock, self.key)
                self.listener = self._listen()
                remember_key(self.path, authkey)
            except BaseException:
                if is_key_file(self._lock):
                    try_unlink(self.path + KEY_SUFFIX)
                os.close(self._lock)
                raise
        except BaseException:
            self._remove_directory()
            if made is not None:
                with contextlib.suppress(OSError):  # The folder may no longer be empty.
                    os.rmdir(made)
            raise

    def open_route(self) -> None:
        """Add this server to `own_routes`."""
        with contextlib.suppress(OSError):  # Without a route, workers use the socket file and the key file.
            self._route_descriptor = os.open(self.path, os.O_PATH | os.O_CLOEXEC)
            self._route = Route(f"/proc/{self._pid}/fd/{self._route_descriptor}", self.key)
            if os.path.samefile(self._route.path, self.path):
                own_routes[self.path] = self._route

    def _close_route(self) -> None:
        descriptor = self._route_descriptor
        self._route_descriptor = -1
        if descriptor >= 0:
            if own_routes.get(self.path) is self._route:
                own_routes.pop(self.path, None)
            os.close(descriptor)

    def _lock_key_file(self) -> int:
        """Open or create the key file, lock it, and return its descriptor."""
        name = self.path + KEY_SUFFIX
        while True:
            try:
                lock = os.open(name, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
            except OSError as error:
                raise InvalidArgumentError(
                    f"address: cannot create the server's key file: {error}; pass another path"
                ) from error
            try:
                if not try_lock(lock):
                    raise InvalidArgumentError(
                        f"address: another server uses {self.path}; stop that server, or pass another path"
                    )
                with contextlib.suppress(FileNotFoundError):
                    if os.path.samestat(os.fstat(lock), os.stat(name)):
                        return lock
            except BaseException as error:
                os.close(lock)
                if isinstance(error, OSError):
                    raise InvalidArgumentError(f"address: cannot lock {name}: {error}") from error
                raise
            os.close(lock)  # A closing server has just removed the file, so create a new one.

    def _check_free(self) -> None:
        """Raise if the socket's path or the key file is in use. Leftovers of this user's dead servers count as free.

        Call this before writing anything, so that unrelated files are never overwritten.
        """
        if not is_key_file(self._lock):
            raise InvalidArgumentError(
                f"address: the server's key file would overwrite {self.path}{KEY_SUFFIX}, which is an unrelated file "
                "or belongs to another user; pass another path"
            )
        with contextlib.suppress(FileNotFoundError):
            if not stat.S_ISSOCK(os.lstat(self.path).st_mode):
                raise InvalidArgumentError(f"address: {self.path} already exists and is not a socket")
            if is_answered(self.path):  # Our lock does not rule out a live server whose key file was removed.
                raise InvalidArgumentError(f"address: another program listens at {self.path}; pass another path")

    def _listen(self) -> socket.socket:
        try_unlink(self.path)  # `_check_free` found no listener, so any socket here belongs to a dead server.
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            listener.bind(self.path)
            os.chmod(self.path, 0o600)  # This is early enough, because no client can connect before listen().
            listener.listen(_MAX_BACKLOG)
        except BaseException as error:
            listener.close()
            if isinstance(error, OSError):
                raise InvalidArgumentError(f"address: cannot listen at {self.path}: {error}") from error
            raise
        return listener

    def refresh(self) -> None:
        """Touch the files, so that temp-directory cleaners do not delete them."""
        for path in (self.path, self.path + KEY_SUFFIX):
            with contextlib.suppress(OSError):
                os.utime(path)

    @property
    def is_foreign(self) -> bool:
        """Whether the current process is a forked child of the server's process."""
        return os.getpid() != self._pid

    def remove(self) -> None:
        """Remove the socket and the key file, and release the address. This is a no-op in a forked child."""
        if self.is_foreign or self._lock < 0:
            return
        remember_key(self.path, None)
        self._close_route()
        if self._owns_files:
            try_unlink(self.path)
            try_unlink(self.path + KEY_SUFFIX)
        with contextlib.suppress(OSError):
            self.listener.shutdown(socket.SHUT_RDWR)  # This wakes the accepting thread.
        self.listener.close()
        self._remove_directory()
        with contextlib.suppress(OSError):
            lock, self._lock = self._lock, -1  # `forget` must not close this descriptor a second time.
            os.close(lock)

    @property
    def _owns_files(self) -> bool:
        """Whether the files are still ours. If they were removed, another server may now use the path."""
        try:
            return os.path.samestat(os.fstat(self._lock), os.stat(self.path + KEY_SUFFIX))
        except OSError:
            return False

    def forget(self) -> None:
        """Close the descriptors in a forked child: the address belongs to the parent."""
        self._close_route()
        self.listener.close()
        with contextlib.suppress(OSError):
            os.close(self._lock)

    def _remove_directory(self) -> None:
        if self._directory is not None:
            remove_server_directory(self._directory)
