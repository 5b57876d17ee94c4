"""A server's address: its Unix socket, and the key file beside it.

A *server* shares accumulators between the processes of one machine. If the user gives no address, the server generates
a temporary directory for its two files.

Clients authenticate with a secret key. Unless the user supplies one, the server generates the key and writes it to the
key file, which only this user can read. The server uses `Address`, and clients use `dial` and `find_key`.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import itertools
import os
import secrets
import shlex
import socket
import stat
import tempfile
import time
import weakref
from collections.abc import Mapping
from typing import NamedTuple

from gradquorum.core.errors import InvalidArgumentError, UnavailableError, no_descriptor
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.file_locks import try_lock
from gradquorum.core.system.forks import at_fork

_KEY_SUFFIX = ".key"
_KEY_BYTES = 32
_MARK = b"gradquorum server\n"
"""The prefix of generated keys. It distinguishes a dead server's key file from an unrelated file."""
_NAME = "server"
"""The name of the socket in a generated directory."""
_PREFIX = "gradquorum-"
"""The name prefix of generated directories."""
_DEAD_AFTER_SECONDS = 60.0
"""Only key files older than this are cleaned up, because a starting server may not have locked its file yet."""
_MAX_KEY_BYTES = 4096
_ROOT = 0  # The user id of root.
_MAX_PATH_BYTES = 107
"""Linux's limit on the path of a Unix socket."""
_MAX_BACKLOG = 2**16 - 1
"""The requested listen backlog. Linux caps it at net.core.somaxconn."""
_DIAL_SECONDS = 30.0
_REDIAL_SECONDS = 0.01

_keys: dict[str, bytes] = {}
"""The keys that the user supplied, by socket path."""


class Route(NamedTuple):
    """A way to reach a server even if its socket file and key file are deleted.

    The server's process keeps the socket file open, and `path` names that file descriptor under /proc.
    """

    path: str
    key: bytes


own_routes: dict[str, Route] = {}
"""The routes to this process's servers, by address. A worker pool passes them to its worker processes."""
_followed_routes: dict[str, Route] = {}
"""The routes through which this process connects to servers, by address."""


def follow_routes(routes: Mapping[str, Route]) -> None:
    """Use these routes for later connections. The caller must not outlive the process that runs these servers."""
    for path in _followed_routes.keys() - routes.keys():
        del _followed_routes[path]
    _followed_routes.update(routes)


def outlives_this_process(path: str) -> bool:
    """Return whether a server lives at least as long as this process.

    That holds for the servers passed to `follow_routes`. If such a server does not reply, it is only suspended or busy.
    """
    return path in _followed_routes


sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
"""All connected sockets. A forked child closes them, so that the other side sees EOF when the parent ends."""


def _after_fork() -> None:
    own_routes.clear()
    for sock in list(sockets):
        sock.close()


at_fork(after_in_child=_after_fork)


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether `error` is a TimeoutError from a signal handler. Only a system call's timeout has an errno."""
    return isinstance(error, TimeoutError) and error.errno is None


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
    if route := _followed_routes.get(path):
        return route.key
    return known_key(path) or _read_key(path)


def as_path(address: str | os.PathLike[str]) -> str:
    """Return the absolute path of a socket.

    Raises:
        InvalidArgumentError: `address` is not a valid path for a Unix socket.
    """
    if not isinstance(address, (str, os.PathLike)) or isinstance(os.fspath(address), bytes):
        raise InvalidArgumentError(f"address: expected a path, got {address!r}")
    if "://" in os.fspath(address):
        raise InvalidArgumentError(
            f"address: expected the path of a Unix socket, got the URL {os.fspath(address)!r}: a server accepts only "
            "processes on its own machine; for several machines, pass target='ray'"
        )
    path = os.path.abspath(os.path.expanduser(address))
    if len(os.fsencode(path)) + len(_KEY_SUFFIX) > _MAX_PATH_BYTES or "\0" in path:
        raise InvalidArgumentError(
            f"address: expected the path of a Unix socket, at most {_MAX_PATH_BYTES - len(_KEY_SUFFIX)} bytes, "
            f"got {path!r}"
        )
    return path


def _read_key(path: str) -> bytes:
    """Read the key file beside a socket.

    Raises:
        UnavailableError: no key is available to this user.
        ResourceExhaustedError: this process can open no more files.
    """
    try:
        with open(path + _KEY_SUFFIX, "rb", opener=_open_nonblocking) as file:
            owner = os.fstat(file.fileno()).st_uid
            key = file.read(_MAX_KEY_BYTES)
    except OSError as error:
        if is_from_signal_handler(error):
            raise
        if error.errno in (errno.EMFILE, errno.ENFILE):  # This process is at fault, not the server.
            raise no_descriptor("this process", error) from error
        raise UnavailableError(
            f"no server at {path}, or this user cannot access it: {error}{_no_server_advice(path)}"
        ) from error
    if owner not in (os.geteuid(), _ROOT):
        raise UnavailableError(
            f"the server at {path} belongs to another user (uid {owner}), who would get your gradients; if it is "
            "the right one, call gradquorum.connect(address, authkey) with its key first"
        )
    if not key:
        raise UnavailableError(
            f"the server at {path} requires a key: call gradquorum.connect(address, authkey) first, or on the command "
            "line pass --authkey-file"
        )
    return key


def _open_nonblocking(path: str, flags: int) -> int:
    """Open a file without blocking, even if it is a named pipe."""
    return os.open(path, flags | os.O_NONBLOCK)


def dial(path: str) -> socket.socket:
    """Return a socket that is connected to a server.

    Raises:
        UnavailableError: nothing listens at `path`, or the listener's queue stays full for too long.
        ResourceExhaustedError: this process can open no more files.
    """
    until = monotonic() + _DIAL_SECONDS
    destination = path
    if route := _followed_routes.get(path):
        destination = route.path
    try:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    except OSError as error:
        if is_from_signal_handler(error):
            raise
        raise no_descriptor("this process", error) from error
    sockets.add(sock)
    try:
        sock.setblocking(False)  # A blocking connect would appear to succeed if a signal interrupted it.
        while True:
            try:
                sock.connect(destination)
                break
            except BlockingIOError:  # The listener's queue is full.
                if monotonic() >= until:
                    raise
            time.sleep(_REDIAL_SECONDS)
    except BaseException as error:
        sock.close()
        if isinstance(error, OSError) and not is_from_signal_handler(error):
            raise UnavailableError(f"no server at {path}: {error}{_no_server_advice(path)}") from error
        raise
    return sock


def _no_server_advice(path: str) -> str:
    """Return the advice that ends a "no server" error message."""
    if os.path.isdir(path):
        return "; this is a folder, but an address must be the path of a socket"
    folder = os.path.dirname(path)
    # A generated directory is removed when its server ends.
    if os.path.basename(folder).startswith(_PREFIX) and not os.path.exists(folder):
        return "; it has ended"
    start = f"gradquorum serve --address {shlex.quote(path)}, or gradquorum.Server(...) in a program"
    return f"; it has ended or was never started (to start one: {start})"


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
            self._directory = _make_directory()
            address = os.path.join(self._directory, _NAME)
        made: str | None = None
        try:
            self.path = as_path(address)
            made = _make_folder(os.path.dirname(self.path))
            self._pid = os.getpid()
            self._lock = self._lock_key_file()  # This is the key file's descriptor.
            try:
                self._check_free()
                os.fchmod(self._lock, 0o600)
                self.key = authkey or _MARK + secrets.token_bytes(_KEY_BYTES)
                os.ftruncate(self._lock, 0)
                if authkey is None:
                    os.write(self._lock, self.key)
                self.listener = self._listen()
                remember_key(self.path, authkey)
            except BaseException:
                if _is_key(self._lock):
                    _unlink(self.path + _KEY_SUFFIX)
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
        name = self.path + _KEY_SUFFIX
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
        if not _is_key(self._lock):
            raise InvalidArgumentError(
                f"address: the server's key file would overwrite {self.path}{_KEY_SUFFIX}, which is an unrelated file "
                "or belongs to another user; pass another path"
            )
        with contextlib.suppress(FileNotFoundError):
            if not stat.S_ISSOCK(os.lstat(self.path).st_mode):
                raise InvalidArgumentError(f"address: {self.path} already exists and is not a socket")
            if _is_answered(self.path):  # Our lock does not rule out a live server whose key file was removed.
                raise InvalidArgumentError(f"address: another program listens at {self.path}; pass another path")

    def _listen(self) -> socket.socket:
        _unlink(self.path)  # `_check_free` found no listener, so any socket here belongs to a dead server.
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
        for path in (self.path, self.path + _KEY_SUFFIX):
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
            _unlink(self.path)
            _unlink(self.path + _KEY_SUFFIX)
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
            return os.path.samestat(os.fstat(self._lock), os.stat(self.path + _KEY_SUFFIX))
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
            _remove_server_directory(self._directory)


def _make_directory() -> str:
    """Create a directory for a socket. Fall back to /tmp if the path of TMPDIR is too long for a socket."""
    _remove_dead_directories()
    directory = tempfile.mkdtemp(prefix=_PREFIX)
    try:
        as_path(os.path.join(directory, _NAME))
    except InvalidArgumentError:
        os.rmdir(directory)
        return tempfile.mkdtemp(prefix=_PREFIX, dir="/tmp")
    return directory


def _remove_dead_directories() -> None:
    """Remove the directories that killed servers have left behind."""
    folders = {tempfile.gettempdir(), "/tmp"}  # `_make_directory` uses these folders.
    places = [glob.glob(os.path.join(glob.escape(folder), f"{_PREFIX}*", _NAME + _KEY_SUFFIX)) for folder in folders]
    for name in itertools.chain(*places):
        with (
            contextlib.suppress(OSError),  # The file may be another user's, or already gone.
            open(name, "rb", opener=_open_nonblocking) as file,
        ):
            is_old = time.time() - os.fstat(file.fileno()).st_mtime > _DEAD_AFTER_SECONDS
            if is_old and _is_key(file.fileno()) and try_lock(file.fileno()):  # A live server holds the lock.
                _remove_server_directory(os.path.dirname(name))


def _is_key(file: int) -> bool:
    """Return whether a file can be this user's key file. A key file is empty if the user supplied the key."""
    status = os.fstat(file)
    is_ours = status.st_uid == os.geteuid() and stat.S_ISREG(status.st_mode)
    return is_ours and os.pread(file, len(_MARK), 0) in (b"", _MARK)


def _remove_server_directory(directory: str) -> None:
    """Remove a server's files, and their directory if it is then empty."""
    socket_path = os.path.join(directory, _NAME)
    _unlink(socket_path)
    _unlink(socket_path + _KEY_SUFFIX)
    with contextlib.suppress(OSError):
        os.rmdir(directory)


def _make_folder(folder: str) -> str | None:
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


def _is_answered(path: str) -> bool:
    """Return whether a process listens at the socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        sock.setblocking(False)
        try:
            sock.connect(path)
        except BlockingIOError:  # The listener's queue is full.
            return True
        except OSError:
            return False
        return True


def _unlink(path: str) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)
