"""Atomic replacement of the parameter checkpoint in a folder, and the rules for which run may replace it.

A checkpoint stores the tables' rows in *row files*. Its *manifest* lists those files. A save creates a temporary
manifest, writes new row files, and renames the manifest last. So the folder always holds one complete checkpoint.

If the file system supports locks, a lock serializes saves. Without locks, two saves may overlap. Save A may then
mistake the row files of save B for leftovers of a crash, and delete them. But A deletes B's temporary manifest first.
So B's final rename fails, and B cannot leave a broken checkpoint.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import re
import secrets
import shutil
import socket
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, ParamSpec, TypeVar

from msgspec.structs import replace
from numpy.typing import NDArray

from gradquorum.core.checkpoint.files import replacing
from gradquorum.core.errors import CheckpointError, DivergedError, InvalidArgumentError, escaped
from gradquorum.core.rounds.batch_set import NO_BATCHES
from gradquorum.core.rounds.positions import resume_or_fine_tune
from gradquorum.core.rounds.records import Progress
from gradquorum.core.system.file_locks import folder_lock
from gradquorum.core.system.files import sync_folder
from gradquorum.tables import checkpoint
from gradquorum.tables.checkpoint import HALF_WRITTEN, MANIFEST, PART_NAME, Manifest, has_checkpoint, read_manifest
from gradquorum.tables.settings import Settings
from gradquorum.tables.table import TableLayout

P = ParamSpec("P")
R = TypeVar("R")

_POLL_SECONDS = 0.02
_QUIET_SECONDS = 2.0
"""A wait for the lock is logged after this many seconds."""
_ORPHAN_SUFFIX = ".orphaned"
"""The suffix for row files whose manifest is missing. They are renamed so that they are not deleted as leftovers."""

_logger = logging.getLogger("gradquorum")


class History(NamedTuple):
    """Distinguishes the checkpoints of one training run from those of other runs."""

    training: str
    """The run's random id, which is stored in every manifest that the run writes."""
    job: str
    """The id of the job, which a run takes over from the checkpoint that it resumes."""
    loaded: frozenset[str] = frozenset()
    """The unique id (`Manifest.mark`) of each checkpoint that this run has loaded from another run."""

    @classmethod
    def new(cls) -> History:
        """Return the history of a new training run."""
        return cls(secrets.token_hex(8), secrets.token_hex(8))

    def has(self, manifest: Manifest) -> bool:
        """Return whether this run wrote or loaded the checkpoint."""
        return manifest.training == self.training or manifest.mark in self.loaded

    def after_load(self, manifest: Manifest) -> History:
        """Return this history with a checkpoint added that `for_run` has returned."""
        loaded = self.loaded if self.has(manifest) else self.loaded | {manifest.mark}
        return self._replace(job=manifest.job, loaded=loaded)


def for_run(folder: str, manifest: Manifest, settings: Settings, history: History) -> Manifest:
    """Return a folder's manifest with the job and the positions that a run has once it has loaded the folder.

    A run that has a folder of its own stays its own job. Nothing tells whether it resumes another job or fine-tunes it,
    so that job's `extra` raises here, and its place in the data raises when it is read.
    """
    manifest = replace(manifest)
    if settings.folder is not None and not is_same(folder, settings.folder) and manifest.job != history.job:
        if manifest.extra is not None:
            raise InvalidArgumentError(resume_or_fine_tune("extra", escaped(folder)))
        manifest.job = history.job
        if manifest.positions or manifest.batches:  # Otherwise both would start at 0.
            manifest.set_progress(Progress({}, NO_BATCHES, escaped(folder)), None)
    expected = settings.options.expected_workers
    if manifest.num_workers is None and expected is not None and len(manifest.positions) > expected:
        manifest.num_workers = len(manifest.positions)  # The number was not saved, but was at least this.
    return manifest


def is_same(folder: str, other: str) -> bool:
    """Return whether two paths lead to the same folder, which need not exist."""
    return os.path.realpath(folder) == os.path.realpath(other)


# Saving


def save(
    folder: str,
    write: Callable[[], Manifest],
    history: History,
    *,
    is_automatic: bool,
    rest: Mapping[str, NDArray[Any]] | None = None,
    extra: Mapping[str, NDArray[Any]] | None = None,
) -> None:
    """Replace the checkpoint in a folder, creating the folder if necessary.

    This raises `_Busy` if the folder is locked. Decorate the caller with `waiting_for_lock` to wait instead.

    Args:
        folder: the checkpoint folder.
        write: a callback that writes the row files of all tables and returns the manifest. The tables must not change
            while it runs.
        history: the history of this training run.
        is_automatic: True unless the user requested this save. An automatic save fails if the checkpoint belongs to
            another run, or if a table has gained NaNs or infinities since the checkpoint.
        rest: other arrays to save with the tables, such as a model's dense parameters.
        extra: the result of `checkpoint.encode_extra`.

    Raises:
        OSError: the checkpoint could not be written, or an automatic save was rejected (the subclass
            `CheckpointError`). The old checkpoint is unchanged.
    """
    os.makedirs(folder, exist_ok=True)
    sync_folder(os.path.dirname(folder))
    with _locked(folder, shared=False):
        if is_automatic:
            _own_manifest(folder, history)
        is_first = not has_checkpoint(folder)
        if is_first:
            _rename_orphans(folder)
        _remove_unlisted(folder, is_first)  # Free the disk space of any save that was killed.
        try:
            with replacing(os.path.join(folder, MANIFEST), suffix=HALF_WRITTEN) as file:
                manifest = write()
                if rest is not None:
                    checkpoint.write_rest(folder, rest, manifest)
                if extra:
                    manifest.extra = checkpoint.write_part(folder, extra)
                manifest.training, manifest.job, manifest.writer = history.training, history.job, _this_process()
                if is_automatic:
                    _check_finite(folder, _own_manifest(folder, history), manifest)
                checkpoint.write_manifest(file, manifest)
            is_first = False
        finally:
            _remove_unlisted(folder, is_first)


def check_can_save(folder: str, settings: Settings, history: History, write: Callable[[], object]) -> None:
    """Raise now if an automatic save would fail later. `write` is a callback that tries writing a test file."""
    os.makedirs(folder, exist_ok=True)
    with _locked(folder, shared=False):
        _own_manifest(folder, history)
        write()
    needed = sum(TableLayout(spec, settings.optimizers[name]).num_bytes for name, spec in settings.tables.items())
    # This is only a warning, because some file systems compress data, and some do not report their free space.
    if needed > (free := shutil.disk_usage(folder).free):
        _logger.warning(
            "%s has %d bytes free, and a save needs at least %d: free some disk space", folder, free, needed
        )


def _this_process() -> str:
    return f"process {os.getpid()} on {socket.gethostname()} at {time.strftime('%Y-%m-%d %H:%M:%S %z')}"


def _own_manifest(folder: str, history: History) -> Manifest | None:
    """Return the folder's manifest, or None if it has none. Raise if this run neither wrote nor loaded it."""
    try:
        manifest = read_manifest(folder) if has_checkpoint(folder) else None
    except InvalidArgumentError as error:
        raise CheckpointError(
            f"{error}. The checkpoint was not overwritten; to replace it, call save with that folder"
        ) from error
    if manifest is not None and not history.has(manifest):
        raise CheckpointError(
            f"{folder}: the folder belongs to another training run: it holds {manifest.describe()}. The checkpoint was "
            "not overwritten. Use a separate folder for each training run. Call load to resume from that checkpoint, "
            "or save to replace it"
        )
    return manifest


def _check_finite(folder: str, old: Manifest | None, new: Manifest) -> None:
    """Reject tables that have more NaNs and infinities than their checkpoint.

    Non-finite values are not rejected outright, because some may be intended, as in a mask.
    """
    for name, table in new.tables.items():
        if not table.num_nonfinite:
            continue
        words = f"{folder}: {escaped(name)}: {table.num_nonfinite} elements are NaN or infinite at step {new.step}"
        if old is None:
            _logger.warning("%s; they are saved anyway, because there is no better checkpoint", words)
        elif name not in old.tables or table.num_nonfinite > checkpoint.num_nonfinite(folder, old.tables[name]):
            raise DivergedError(
                f"{words}. The checkpoint of step {old.step} is kept: call load to roll back to it, or save to replace "
                "it. A group with on_nonfinite='skip' drops the gradients that cause this"
            )


# Leftovers


def _row_files_in(folder: str) -> list[str]:
    return [name for name in os.listdir(folder) if re.fullmatch(PART_NAME, name)]


def half_written_in(folder: str) -> list[str]:
    """Return the names of the temporary files. During a save, they include its manifest."""
    return [name for name in os.listdir(folder) if name.endswith(HALF_WRITTEN)]


def _remove_unlisted(folder: str, missing_ok: bool) -> None:
    """Delete temporary files, and row files that the manifest does not list.

    If the manifest is unreadable or missing, all row files are kept. With `missing_ok`, a missing manifest counts as
    empty instead, so all row files are deleted. A folder's first save uses this option.
    """
    with contextlib.suppress(OSError, InvalidArgumentError):
        rows = _row_files_in(folder)
        # Delete temporary manifests first. A concurrent save may have written some of `rows`. If that save has already
        # renamed its manifest, `listed` protects its files. If not, its rename will fail.
        for name in half_written_in(folder):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(os.path.join(folder, name))
        listed = set() if missing_ok and not has_checkpoint(folder) else read_manifest(folder).files
        for name in set(rows) - listed:
            os.unlink(os.path.join(folder, name))


def _rename_orphans(folder: str) -> None:
    """Rename the row files of a folder that has no manifest, so that they are not deleted as leftovers."""
    # If there is a temporary manifest, the row files come from an interrupted first save, and may be deleted.
    if not half_written_in(folder):
        for name in _row_files_in(folder):
            os.rename(os.path.join(folder, name), os.path.join(folder, name + _ORPHAN_SUFFIX))


def can_resume(folder: str) -> bool:
    """Return whether the folder has a checkpoint. An interrupted first save counts as none.

    Raises:
        InvalidArgumentError: the folder has the row files of a completed save, but not its manifest.
    """
    if has_checkpoint(folder):
        return True
    rows = _row_files_in(folder)
    if not rows or half_written_in(folder):
        return False
    if has_checkpoint(folder):  # Another program has just completed the first save.
        return True
    raise InvalidArgumentError(
        f"{folder}: expected a checkpoint or no row files, got {len(rows)} row files without {MANIFEST}. Put that file "
        "back. To start from scratch, use another folder, or delete the files rows-* and rest-*"
    )


# Loading


@contextlib.contextmanager
def opened(folder: str, settings: Settings | None) -> Iterator[Manifest]:
    """Lock the folder for reading and yield its manifest. If `settings` is given, the checkpoint must match its tables.

    This raises `_Busy` if a save holds the lock. Decorate the caller with `waiting_for_lock` to wait instead.

    Raises:
        InvalidArgumentError: the checkpoint is corrupt, has another format, or does not match the tables.
        OSError: the checkpoint could not be read.
    """
    with _locked(folder, shared=True):
        if not has_checkpoint(folder):
            raise InvalidArgumentError(
                f"{folder}: expected a folder that Parameters.save has written, got one without {MANIFEST}"
            )
        manifest = read_manifest(folder)
        if settings is not None:
            checkpoint.check_fits(folder, manifest, settings)
        yield manifest


# The lock


class _Busy(Exception):
    """Another process or thread holds the folder's lock. The exception's `args` are the arguments of `_locked`."""


@contextlib.contextmanager
def _locked(folder: str, shared: bool) -> Iterator[None]:
    """Lock the folder, if the file system supports that. Raise `_Busy` instead of blocking."""
    with folder_lock(folder, shared=shared) as is_free:
        if not is_free:
            raise _Busy(folder, shared)
        yield


def waiting_for_lock(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function so that, if it finds its folder locked, it is called again once the lock is free.

    The wait happens outside the function, so the function's other locks are not held. Ctrl-C can interrupt the wait.
    """

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        while True:
            try:
                return function(*args, **kwargs)
            except _Busy as busy:
                wanted = busy.args
            _wait_for_lock(*wanted)

    return call


def _wait_for_lock(folder: str, shared: bool) -> None:
    waited = 0.0
    while True:
        with contextlib.suppress(_Busy), _locked(folder, shared):
            return
        if waited <= _QUIET_SECONDS < waited + _POLL_SECONDS:
            _logger.warning("waiting for the lock on %s: another program or thread is saving or loading there", folder)
        time.sleep(_POLL_SECONDS)
        waited += _POLL_SECONDS
