"""A server's checkpoint folder, which holds a snapshot and possibly a journal for each accumulator.

With ``checkpoint_every=0``, the server saves every change by appending it to a journal beside the snapshot.

``docs/checkpoints.md`` says when the files are written and what that guarantees. It leaves out these details:

* Accumulators are restored before the server accepts connections. If an accumulator used the C++ extension and this
  server lacks it, the restored accumulator uses NumPy.
* The `staleness` option can hold a user's function that weights late gradients. A function cannot be saved, so such an
  accumulator is not restored at startup. It is restored when the server's own process creates it again with the
  function. A client cannot send a function.
* A restarted server remembers which workers had left the training run. If all had left, it forgets them, because that
  run is over.
* `take_async` returns its result shortly before the server records the delivery. If the server crashes in between, the
  restarted server delivers the same round again.
* Accumulators from `Server.accumulator` and `Server.group` are called directly, in the server's own process. Even with
  ``checkpoint_every=0``, their changes are saved only once per second.
* If a save fails during `take_grad`, the call raises, and the accumulator keeps the round for the next call.
* Some other calls, such as a change of the step, must also be saved before they return. If that save fails, the call
  raises `UnavailableError`. Its change is then only in memory, so a restart may undo it.
* If a save fails in the background, or while recording a delivery, the error is logged and the save is retried.
* The folder may also hold a checkpoint of the model's tables, from `gq.Parameters`. The server ignores it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Callable, Container, Iterator

from gradquorum.core.accumulator.core import AccumulatorCore
from gradquorum.core.checkpoint.container import DamageError
from gradquorum.core.checkpoint.files import HALF_WRITTEN, read_linked, read_spec, write_checkpoint
from gradquorum.core.checkpoint.journal import Saved
from gradquorum.core.errors import GradQuorumError, InvalidArgumentError, ResourceExhaustedError
from gradquorum.core.inputs.specs import AccumulatorSpec
from gradquorum.core.rounds.records import Prefix, Snapshot
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.file_locks import try_lock, unlock
from gradquorum.core.system.locks import new_lock
from gradquorum.targets.checkpoint_folder import checkpoint_name, is_same_file, remove_durably, shared_name_of
from gradquorum.targets.interface import PRIVATE
from gradquorum.targets.server.protocol.codec import from_json, to_json
from gradquorum.targets.server.service.journal import Journal

_LOCK_NAME = ".gradquorum.lock"
_MAX_NAME_BYTES = 255
"""Linux's limit on a file name."""

_logger = logging.getLogger("gradquorum")


class Checkpoints:
    """A checkpoint folder that one server holds exclusively until `close`."""

    def __init__(self, directory: str | os.PathLike[str], appenders: Container[int] | None = None) -> None:
        """Lock a folder.

        Args:
            directory: the folder. It is created if it is missing.
            appenders: the ids of the server's threads that append each gradient to a journal. If None, there are no
                journals, and every save writes a snapshot.
        """
        self._appenders = appenders
        self._directory = os.path.abspath(os.fsdecode(directory))
        self._pid = os.getpid()
        try:
            os.makedirs(self._directory, mode=0o700, exist_ok=True)
            # Lock a file and not the directory, because any user who can read the directory could lock it.
            self._lock_path = os.path.join(self._directory, _LOCK_NAME)
            self._lock = os.open(self._lock_path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        except OSError as error:
            raise InvalidArgumentError(f"checkpoint: cannot create or write to the directory: {error}") from error
        try:
            if not try_lock(self._lock):
                raise InvalidArgumentError(
                    f"checkpoint: another server uses {self._directory}; each server needs its own directory"
                )
            for name in os.listdir(self._directory):
                if HALF_WRITTEN.fullmatch(name):  # A killed server left this file behind.
                    os.unlink(os.path.join(self._directory, name))
        except BaseException as error:
            os.close(self._lock)
            if isinstance(error, OSError):
                raise InvalidArgumentError(f"checkpoint: cannot use {self._directory}: {error}") from error
            raise

    def file_of(self, shared_name: str) -> AccumulatorFile | None:
        """Return the file of the accumulator called `shared_name`, or None if the user did not name the accumulator.

        Raises:
            InvalidArgumentError: the name is too long for a file.
        """
        if shared_name.startswith(PRIVATE):
            return None
        name = checkpoint_name(self._directory, shared_name)
        if len(name) > _MAX_NAME_BYTES:
            raise InvalidArgumentError(
                f"shared_name: too long for this server's checkpoints: the file name would have {len(name)} bytes, but "
                f"may have at most {_MAX_NAME_BYTES} bytes; use a shorter name"
            )
        return AccumulatorFile(os.path.join(self._directory, name), self._check_folder_unchanged, self._appenders)

    def _check_folder_unchanged(self) -> None:
        """Check that the folder is still the one that we locked. A new folder at this path may be another server's.

        Raises:
            FileNotFoundError: the locked folder was removed.
        """
        if not is_same_file(self._lock, self._lock_path):
            raise FileNotFoundError(f"{self._directory} was removed and replaced with another folder")

    def kept(self) -> Iterator[tuple[str, AccumulatorFile]]:
        """Yield the `shared_name` and the file of each saved accumulator. Other files in the folder are ignored."""
        for name in sorted(os.listdir(self._directory)):
            shared_name = shared_name_of(self._directory, name)
            if shared_name is not None and not shared_name.startswith(PRIVATE):
                path = os.path.join(self._directory, name)
                yield shared_name, AccumulatorFile(path, self._check_folder_unchanged, self._appenders)

    def refresh(self) -> None:
        """Touch the lock file, so that temp-directory cleaners do not delete it. Saves fail if it is deleted."""
        with contextlib.suppress(OSError):
            os.utime(self._lock_path)

    def close(self) -> None:
        """Unlock the folder. In a forked child, only close the descriptor, because the parent still needs the lock."""
        if self._lock >= 0:
            if os.getpid() == self._pid:
                unlock(self._lock)  # Unlock explicitly, because a recently forked child may still have the descriptor.
            lock, self._lock = self._lock, -1  # Never close it twice: the OS may reuse the descriptor's number.
            os.close(lock)


class AccumulatorFile:
    """The snapshot file of one accumulator, with its journal.

    In the methods, `core` holds the accumulator's state. `own_handle` is the server's handle.

    Guarded by ``_lock``: the files, and every attribute that changes after `__init__`. Reading ``_saved`` needs no
    lock.
    """

    def __init__(self, path: str, check_folder: Callable[[], None], appenders: Container[int] | None) -> None:
        self.path = path
        self._appenders = appenders
        self._journal = Journal(path)
        self._saved: Saved | None = None
        """A summary of what the files hold, or None if the next save must write a snapshot."""
        self._check_folder = check_folder
        self._lock = new_lock()
        self._version = -1
        """The accumulator's version at the last save. The version is a counter of changes."""
        self._is_over = False
        """Whether the accumulator has been closed for good. A new accumulator may then use the path."""

    @property
    def exists(self) -> bool:
        """Whether the snapshot file exists."""
        return os.path.lexists(self.path)

    @property
    def has_journal(self) -> bool:
        """Whether the snapshot is continued by a journal."""
        return self._journal.link is not None

    def spec(self) -> AccumulatorSpec:
        """Return the saved accumulator's spec.

        Raises:
            InvalidArgumentError: the file is not a checkpoint, or its spec is missing or from an incompatible release.
            GradQuorumError: the file cannot be read.
        """
        with self._lock, self._reading():
            text = read_spec(self.path)
            if text is None:
                raise InvalidArgumentError("the file does not contain the accumulator's spec")
            return from_json(text)

    def restore(self, core: AccumulatorCore, own_handle: Handle) -> None:
        """Load the checkpoint into a new accumulator. Workers must join again, because they may have died.

        Raises:
            InvalidArgumentError: the file is not a checkpoint, or has a different spec.
            GradQuorumError: the file cannot be read.
        """
        with self._lock, self._reading():
            state, self._journal.link = read_linked(self.path)
            core.load_state(own_handle, state, rejoin=True)
            self._version, self._saved = core.state.version, Saved.of(*_snapshot(core, own_handle))
        if core.state.num_undelivered:
            _logger.warning(
                "%s: %d rounds may already have been delivered by the previous server; they will be delivered again",
                self.path,
                core.state.num_undelivered,
            )

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        """Add the file's path and a suggested fix to any error that is raised while reading."""
        try:
            yield
        except InvalidArgumentError as error:
            is_damaged = isinstance(error.__cause__, DamageError)
            cure = "Replace it with an intact copy" if is_damaged else "Use the spec it was saved with"
            files = "the file and its journal" if os.path.lexists(self._journal.path) else "the file"
            raise InvalidArgumentError(
                f"the checkpoint {self.path} cannot be loaded, and was left unchanged. {cure}, or move {files} away: "
                f"{error}"
            ) from error
        except OSError as error:
            raise GradQuorumError(f"the checkpoint {self.path} cannot be read: {error}") from error
        except MemoryError as error:
            raise ResourceExhaustedError(f"not enough memory to load the checkpoint {self.path}") from error

    def save(self, core: AccumulatorCore, own_handle: Handle) -> None:
        """Save the accumulator if it has changed. If several threads call this at once, one write serves them all.

        Raises:
            OSError: the write failed. The files keep everything that was saved before.
            GradQuorumError: memory ran out, or the format cannot represent the state. The files are unchanged.
        """
        with self._lock:
            # Read the version first. A change during this save then causes another save.
            version = core.state.version
            if version != self._version and not self._is_over:
                # If the server has ended, `_snapshot` raises ClosedError, before anything is written.
                snapshot, serial = _snapshot(core, own_handle)
                saved = Saved.of(snapshot, serial)
                try:
                    # Some changes need no write, such as summing gradients to save memory, or closing a handle.
                    if saved != self._saved:
                        self._write(core, snapshot, serial)
                    self._saved = saved
                except BaseException:
                    self._saved = None
                    raise
                self._version = version

    def fold_journal(self, core: AccumulatorCore, own_handle: Handle) -> None:
        """Replace the snapshot and its journal with a single file. This raises the same errors as `save`."""
        with self._lock:
            if self.has_journal and not self._is_over:
                snapshot = core.state.snapshot(own_handle)
                self._check_folder()
                self._saved = None
                self._write_without_journal(core, snapshot)

    def num_mergeable(self, prefix: Prefix) -> int:
        """Return how many of the oldest gradients this thread may sum into one, to save memory.

        `prefix` lists the candidates, oldest first. The journal records gradients one by one, so a thread that writes
        the journal may sum only gradients that are already saved.
        """
        saved = self._saved
        if saved is None or saved.serials[-1] != prefix.serial or threading.get_ident() not in (self._appenders or ()):
            return len(prefix.contributions)
        return saved.num_covered(prefix.contributions)

    def _write(self, core: AccumulatorCore, snapshot: Snapshot, serial: int) -> None:
        self._check_folder()
        if self._appenders is None:
            self._write_without_journal(core, snapshot)
            return
        changes = None if self._saved is None else self._saved.changes(snapshot, serial)
        if changes is not None and self._journal.can_append(core.state.held_bytes):
            self._journal.append(core.encode(changes))
            return
        with self._journal.new_generation() as link:
            write_checkpoint(self.path, core.encode(snapshot), spec=to_json(core.spec), link=link, mode=0o600)

    def _write_without_journal(self, core: AccumulatorCore, snapshot: Snapshot) -> None:
        """Write a snapshot that needs no journal, and remove the journal."""
        write_checkpoint(self.path, core.encode(snapshot), spec=to_json(core.spec), mode=0o600)
        self._journal.remove()

    def remove(self) -> None:
        """Remove the files of a closed accumulator, after any save in progress.

        Raises:
            GradQuorumError: the snapshot cannot be removed. The accumulator stays open.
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
                pass  # The files were removed with the folder.
            except OSError as error:
                self._version, self._saved = -1, None  # The file may be gone, so the next save must rewrite it.
                raise GradQuorumError(
                    f"the checkpoint {self.path} cannot be removed, so its accumulator stays open: {error}"
                ) from error
            self._is_over = True


def _snapshot(core: AccumulatorCore, own_handle: Handle) -> tuple[Snapshot, int]:
    """Return a snapshot, and the `serial` (running number) of the round that is still collecting gradients."""
    while True:
        serial = core.state.serial
        snapshot = core.state.snapshot(own_handle)
        if serial == core.state.serial:
            return snapshot, serial
