"""A server's checkpoint folder, with one file for each round.

``docs/processes.md`` says when the files are written and what that guarantees.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
from collections.abc import Callable, Iterator

from gradquorum.core.checkpoint.files import HALF_WRITTEN, read_checkpoint, read_spec, write_checkpoint
from gradquorum.core.errors import GradQuorumError, InvalidArgumentError, ResourceExhaustedError
from gradquorum.core.host.host import RoundHost
from gradquorum.core.inputs.specs import RoundSpec
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.locks import new_lock
from gradquorum.targets.checkpoint_folder import file_name, is_same_file, remove_durably, shared_name_of, try_lock
from gradquorum.targets.interface import PRIVATE
from gradquorum.targets.process.protocol.codec import from_json, to_json

_LOCK_NAME = ".gradquorum.lock"
_MAX_NAME_BYTES = 255
"""Linux's limit on a file name."""

_logger = logging.getLogger("gradquorum")


class Checkpoints:
    """The folder of one server, which has it to itself until `close`."""

    def __init__(self, directory: str | os.PathLike[str]) -> None:
        self._directory = os.path.abspath(os.fsdecode(directory))
        self._pid = os.getpid()
        try:
            import safetensors  # noqa: F401 - fail now rather than at the first save
        except ImportError as error:
            raise GradQuorumError("checkpoint: needs safetensors: pip install safetensors") from error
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
        name = file_name(shared_name)
        if len(name) > _MAX_NAME_BYTES:
            raise InvalidArgumentError(
                f"shared_name: expected one that makes a file name of at most {_MAX_NAME_BYTES} bytes, as this server "
                f"keeps checkpoints, got one of {len(name)}"
            )
        return RoundFile(os.path.join(self._directory, name), self._check_there)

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
            shared_name = shared_name_of(name)
            if shared_name is not None and not shared_name.startswith(PRIVATE):
                yield shared_name, RoundFile(os.path.join(self._directory, name), self._check_there)

    def refresh(self) -> None:
        """Touch the lock file, so that cleaners of temporary folders leave it alone: saves fail without it."""
        with contextlib.suppress(OSError):
            os.utime(self._lock_path)

    def close(self) -> None:
        """Let another server have the folder. In a forked child, which shares the lock, that changes nothing."""
        if self._lock >= 0:
            if os.getpid() == self._pid:
                fcntl.flock(self._lock, fcntl.LOCK_UN)  # a child forked a moment ago may still have the descriptor, too
            lock, self._lock = self._lock, -1  # the number will be another file's
            os.close(lock)


class RoundFile:
    """The file of one round.

    Guarded by ``_lock``: all that is assigned outside `__init__`, and the file.
    """

    def __init__(self, path: str, check_folder: Callable[[], None]) -> None:
        self.path = path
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
            host.load_state(own_handle, read_checkpoint(self.path), rejoin=True)
            self._version = host.round.version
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
            raise InvalidArgumentError(
                f"the checkpoint {self.path} does not fit, and has not been changed. Use the spec it was saved with, "
                f"or move the file away: {error}"
            ) from error
        except OSError as error:
            raise GradQuorumError(f"the checkpoint {self.path} cannot be read: {error}") from error
        except MemoryError as error:
            raise ResourceExhaustedError(f"no memory for the checkpoint {self.path}") from error

    def save(self, host: RoundHost, own_handle: Handle) -> None:
        """Save the round if it has changed. Of several threads one writes for all.

        Raises:
            OSError: it could not be written. The file is as it was.
            GradQuorumError: there is no memory, or a worker's name cannot be written. The file is as it was.
        """
        with self._lock:
            version = host.round.version  # what changes from here on is saved the next time, perhaps twice
            if version != self._version and not self._is_over:
                state = host.state(own_handle)  # first: after the server's end this raises ClosedError
                self._check_folder()
                write_checkpoint(self.path, state, spec=to_json(host.spec), mode=0o600)
                self._version = version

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
                remove_durably(self.path)
            except FileNotFoundError:
                pass  # perhaps with our folder
            except OSError as error:
                self._version = -1  # the next save writes it anew, if it is gone already
                raise GradQuorumError(
                    f"the checkpoint {self.path} cannot be removed, and so its round is not closed: {error}"
                ) from error
            self._is_over = True
