"""A server's checkpoint folder, with a snapshot of each round and perhaps its journal.

``docs/checkpoints.md`` says when the files are written and what that guarantees. The rare cases:

* Rounds are restored before the server accepts connections, on another engine if need be. One whose staleness policy
  calls a user's function is restored when a client passes that function again.
* Workers that had left still count as having left after a restart, unless all had.
* The delivery to a coroutine is saved right after its take returns. With ``--every 0``, changes through the server's
  own handles are saved every second.
* If a save fails, a take keeps its round, and another call raises `UnavailableError` with an unknown outcome. A save
  for which no call waits, or that only records a delivery, is logged and tried again.
* The folder may also hold a checkpoint of `Parameters`, which the server ignores.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Callable, Container, Iterator

from gradquorum.core.checkpoint.container import DamageError
from gradquorum.core.checkpoint.files import HALF_WRITTEN, read_linked, read_spec, write_checkpoint
from gradquorum.core.checkpoint.journal import Saved
from gradquorum.core.errors import GradQuorumError, InvalidArgumentError, ResourceExhaustedError
from gradquorum.core.host.host import RoundHost
from gradquorum.core.inputs.specs import RoundSpec
from gradquorum.core.rounds.records import Prefix, Snapshot
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.file_locks import try_lock, unlock
from gradquorum.core.system.locks import new_lock
from gradquorum.targets.checkpoint_folder import checkpoint_name, is_same_file, remove_durably, shared_name_of
from gradquorum.targets.interface import PRIVATE
from gradquorum.targets.process.protocol.codec import from_json, to_json
from gradquorum.targets.process.server.journal import Journal

_LOCK_NAME = ".gradquorum.lock"
_MAX_NAME_BYTES = 255
"""Linux's limit on a file name."""

_logger = logging.getLogger("gradquorum")


class Checkpoints:
    """The folder of one server, which has it to itself until `close`."""

    def __init__(self, directory: str | os.PathLike[str], appenders: Container[int] | None = None) -> None:
        """Lock a folder.

        Args:
            directory: made if it is missing.
            appenders: the identifiers of the threads that save after each apply; None to keep no journals.
        """
        self._appenders = appenders
        self._directory = os.path.abspath(os.fsdecode(directory))
        self._pid = os.getpid()
        try:
            os.makedirs(self._directory, mode=0o700, exist_ok=True)
            # Not the directory itself: any user who can read that could lock it.
            self._lock_path = os.path.join(self._directory, _LOCK_NAME)
            self._lock = os.open(self._lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        except (OSError, ValueError) as error:  # ValueError: a NUL in the path
            raise InvalidArgumentError(
                f"checkpoint: expected a directory that can be made and written to: {error}"
            ) from error
        try:
            if not try_lock(self._lock):
                raise InvalidArgumentError(
                    f"checkpoint: expected a directory of this server's own, but another server uses {self._directory}"
                )
            for name in os.listdir(self._directory):
                if HALF_WRITTEN.fullmatch(name):  # of a server that was killed
                    os.unlink(os.path.join(self._directory, name))
        except BaseException as error:
            os.close(self._lock)
            if isinstance(error, OSError):
                raise InvalidArgumentError(f"checkpoint: cannot use {self._directory}: {error}") from error
            raise

    def file_of(self, shared_name: str) -> RoundFile | None:
        """Return the file of a round; None for an unnamed round, which is not saved.

        Raises:
            InvalidArgumentError: the name is too long for a file.
        """
        if shared_name.startswith(PRIVATE):
            return None
        name = checkpoint_name(self._directory, shared_name)
        if len(name) > _MAX_NAME_BYTES:
            raise InvalidArgumentError(
                f"shared_name: expected one that makes a file name of at most {_MAX_NAME_BYTES} bytes, as this server "
                f"keeps checkpoints, got one of {len(name)}"
            )
        return RoundFile(os.path.join(self._directory, name), self._check_there, self._appenders)

    def _check_there(self) -> None:
        """Refuse to go on in a folder that is not the one we have locked: another server may have that.

        Raises:
            FileNotFoundError: ours was removed.
        """
        if not is_same_file(self._lock, self._lock_path):
            raise FileNotFoundError(f"{self._directory} was removed, and there is another folder in its place")

    def kept(self) -> Iterator[tuple[str, RoundFile]]:
        """Return the names and the files of the rounds that are kept here. Other files of the folder are left alone."""
        for name in sorted(os.listdir(self._directory)):
            shared_name = shared_name_of(self._directory, name)
            if shared_name is not None and not shared_name.startswith(PRIVATE):
                yield shared_name, RoundFile(os.path.join(self._directory, name), self._check_there, self._appenders)

    def refresh(self) -> None:
        """Touch the lock file, so that cleaners of temporary folders leave it alone: saves fail without it."""
        with contextlib.suppress(OSError):
            os.utime(self._lock_path)

    def close(self) -> None:
        """Let another server have the folder. In a forked child, which shares the lock, that changes nothing."""
        if self._lock >= 0:
            if os.getpid() == self._pid:
                unlock(self._lock)  # a child forked a moment ago may still have the descriptor, too
            lock, self._lock = self._lock, -1  # the number will be another file's
            os.close(lock)


class RoundFile:
    """The snapshot of one round, with its journal.

    Guarded by ``_lock``: all that is assigned outside `__init__`, and the files. ``_saved`` may be read without it.
    """

    def __init__(self, path: str, check_folder: Callable[[], None], appenders: Container[int] | None) -> None:
        self.path = path
        self._appenders = appenders
        self._journal = Journal(path)
        self._saved: Saved | None = None
        """A summary of what the files hold; None if the next save has to write a snapshot."""
        self._check_folder = check_folder
        self._lock = new_lock()
        self._version = -1
        """The round's version at the last save."""
        self._is_over = False
        """Whether the round has ended, and another may have the path."""

    @property
    def exists(self) -> bool:
        """Whether a round of that name has been saved."""
        return os.path.lexists(self.path)

    @property
    def has_journal(self) -> bool:
        """Whether the snapshot is continued by a journal."""
        return self._journal.link is not None

    def spec(self) -> RoundSpec:
        """Return the spec of the round.

        Raises:
            InvalidArgumentError: it is not in the file, or of another release, or there is no checkpoint.
            GradQuorumError: the file cannot be read.
        """
        with self._lock, self._reading():
            text = read_spec(self.path)
            if text is None:
                raise InvalidArgumentError("its spec is not in it")
            return from_json(text)

    def restore(self, host: RoundHost, own_handle: Handle) -> None:
        """Load the checkpoint into a new round. Workers that were live must join again.

        Raises:
            InvalidArgumentError: it is of another spec, or no checkpoint.
            GradQuorumError: it cannot be read.
        """
        with self._lock, self._reading():
            state, self._journal.link = read_linked(self.path)
            host.load_state(own_handle, state, rejoin=True)
            self._version, self._saved = host.round.version, Saved.of(*_snapshot(host, own_handle))
        if host.round.num_undelivered:
            _logger.warning(
                "%s: %d rounds may have arrived before the last server ended; they come again, whole, with their steps",
                self.path,
                host.round.num_undelivered,
            )

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        """Add the file's path, and what to do, to the errors of a read."""
        try:
            yield
        except InvalidArgumentError as error:
            is_damaged = isinstance(error.__cause__, DamageError)
            cure = "Put an intact copy in its place" if is_damaged else "Use the spec it was saved with"
            files = "the file and its journal" if os.path.lexists(self._journal.path) else "the file"
            raise InvalidArgumentError(
                f"the checkpoint {self.path} does not fit, and has not been changed. {cure}, or move {files} away: "
                f"{error}"
            ) from error
        except OSError as error:
            raise GradQuorumError(f"the checkpoint {self.path} cannot be read: {error}") from error
        except MemoryError as error:
            raise ResourceExhaustedError(f"no memory for the checkpoint {self.path}") from error

    def save(self, host: RoundHost, own_handle: Handle) -> None:
        """Save the round if it has changed. Of several threads one writes for all.

        Raises:
            OSError: it could not be written. The files hold all that they held.
            GradQuorumError: there is no memory, or the format cannot hold the round. The files are as they were.
        """
        with self._lock:
            version = host.round.version  # what changes from here on is saved the next time, perhaps twice
            if version != self._version and not self._is_over:
                snapshot, serial = _snapshot(host, own_handle)  # first: after the server's end this raises ClosedError
                saved = Saved.of(snapshot, serial)
                try:
                    if saved != self._saved:  # the version also counts merges and closed handles
                        self._write(host, snapshot, serial)
                    self._saved = saved
                except BaseException:
                    self._saved = None
                    raise
                self._version = version

    def fold_journal(self, host: RoundHost, own_handle: Handle) -> None:
        """Replace a snapshot and its journal by one file. Raises what `save` raises."""
        with self._lock:
            if self.has_journal and not self._is_over:
                snapshot = host.round.snapshot(own_handle)
                self._check_folder()
                self._saved = None
                self._write_alone(host, snapshot)

    def num_mergeable(self, prefix: Prefix) -> int:
        """Return how many contributions this thread may merge now; it is about to append the others."""
        saved = self._saved
        if saved is None or saved.serials[-1] != prefix.serial or threading.get_ident() not in (self._appenders or ()):
            return len(prefix.contributions)
        return saved.num_covered(prefix.contributions)

    def _write(self, host: RoundHost, snapshot: Snapshot, serial: int) -> None:
        self._check_folder()
        if self._appenders is None:
            self._write_alone(host, snapshot)
            return
        changes = None if self._saved is None else self._saved.changes(snapshot, serial)
        if changes is not None and self._journal.can_append(host.round.held_bytes):
            self._journal.append(host.encode(changes))
            return
        with self._journal.new_generation() as link:
            write_checkpoint(self.path, host.encode(snapshot), spec=to_json(host.spec), link=link, mode=0o600)

    def _write_alone(self, host: RoundHost, snapshot: Snapshot) -> None:
        write_checkpoint(self.path, host.encode(snapshot), spec=to_json(host.spec), mode=0o600)
        self._journal.remove()

    def remove(self) -> None:
        """Remove the file because the round is over. Waits for a save in progress.

        Raises:
            GradQuorumError: it cannot be removed. The round is kept as before.
        """
        with self._lock:
            if self._is_over:
                return
            try:
                self._check_folder()
                with contextlib.suppress(FileNotFoundError):
                    remove_durably(self.path)
                self._journal.remove()
            except FileNotFoundError:
                pass  # it has gone with our folder
            except OSError as error:
                self._version, self._saved = -1, None  # the next save writes it anew, if it is gone already
                raise GradQuorumError(
                    f"the checkpoint {self.path} cannot be removed, and so its round is not closed: {error}"
                ) from error
            self._is_over = True


def _snapshot(host: RoundHost, own_handle: Handle) -> tuple[Snapshot, int]:
    """Return a snapshot, and the serial of its open round."""
    while True:
        serial = host.round.serial
        snapshot = host.round.snapshot(own_handle)
        if serial == host.round.serial:
            return snapshot, serial
