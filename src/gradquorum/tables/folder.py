"""A folder with one checkpoint of parameters: how it is replaced, and who may replace it.

A save begins its manifest under a temporary name, writes rows to files of new names, and renames the manifest last. So
the folder holds one whole checkpoint at any moment. A lock keeps saves apart where the file system has locks. Where it
has none, `_remove_unlisted` makes one of two overlapping saves fail before it removes any of its files.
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

from numpy.typing import NDArray

from gradquorum.core.checkpoint.files import replacing
from gradquorum.core.errors import CheckpointError, InvalidArgumentError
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
"""A wait for the lock is logged after so long."""
_SET_ASIDE = ".orphaned"

_logger = logging.getLogger("gradquorum")


class History(NamedTuple):
    """Tells the checkpoints of one training from those of others."""

    training: str
    """Random, and in each manifest that it writes."""
    loaded: frozenset[str] = frozenset()
    """The marks of the manifests that it has loaded from others."""

    @classmethod
    def new(cls) -> History:
        """Return that of a training that begins."""
        return cls(secrets.token_hex(8))

    def has(self, manifest: Manifest) -> bool:
        """Tell whether this training wrote or loaded a checkpoint."""
        return manifest.training == self.training or manifest.mark in self.loaded

    def after_load(self, manifest: Manifest) -> History:
        """Return it with one more checkpoint."""
        return self if self.has(manifest) else self._replace(loaded=self.loaded | {manifest.mark})


# Saving


def save(
    folder: str,
    write: Callable[[], Manifest],
    history: History,
    *,
    is_automatic: bool,
    rest: Mapping[str, NDArray[Any]] | None = None,
) -> None:
    """Replace the checkpoint in a folder, which is made if necessary. The caller is `waiting_for_lock`.

    Args:
        folder: where it is.
        write: has `write_tables` called for all tables, and returns the manifest. Nobody may change them meanwhile.
        history: that of the training.
        is_automatic: whether the user has not asked for this very save. Then it must not destroy anything of value.
        rest: what a model has beside its tables.

    Raises:
        OSError: it could not be written; `CheckpointError` if it is refused. The old checkpoint is as it was.
    """
    os.makedirs(folder, exist_ok=True)
    sync_folder(os.path.dirname(folder))
    with _locked(folder, shared=False):
        if is_automatic:
            _own_manifest(folder, history)
        is_first = not has_checkpoint(folder)
        if is_first:
            _set_orphans_aside(folder)
        _remove_unlisted(folder, is_first)  # of a save that was killed: the disk may need their room
        try:
            with replacing(os.path.join(folder, MANIFEST), suffix=HALF_WRITTEN) as file:
                manifest = write()
                if rest is not None:
                    checkpoint.write_rest(folder, rest, manifest)
                manifest.training, manifest.writer = history.training, _this_process()
                if is_automatic:
                    _check_finite(folder, _own_manifest(folder, history), manifest)
                checkpoint.write_manifest(file, manifest)
            is_first = False
        finally:
            _remove_unlisted(folder, is_first)


def check_can_save(folder: str, settings: Settings, history: History, write: Callable[[], object]) -> None:
    """Raise now what would make an automatic save fail later; `write` has `checkpoint.try_writing` called."""
    os.makedirs(folder, exist_ok=True)
    with _locked(folder, shared=False):
        _own_manifest(folder, history)
        write()
    needed = sum(TableLayout(spec, settings.optimizers[name]).num_bytes for name, spec in settings.tables.items())
    if needed > (free := shutil.disk_usage(folder).free):  # no error: some file systems compress, or tell no size
        _logger.warning("%s has %d bytes free, and a save needs at least %d: make room before it", folder, free, needed)


def _this_process() -> str:
    return f"process {os.getpid()} on {socket.gethostname()} at {time.strftime('%Y-%m-%d %H:%M:%S %z')}"


def _own_manifest(folder: str, history: History) -> Manifest | None:
    """Return the folder's manifest, if it has one; refuse one that this training neither wrote nor loaded."""
    try:
        manifest = read_manifest(folder) if has_checkpoint(folder) else None
    except InvalidArgumentError as error:
        raise CheckpointError(f"{error}. It is left as it is; to replace it, call save with that folder") from error
    if manifest is not None and not history.has(manifest):
        raise CheckpointError(
            f"{folder}: expected this training's checkpoint, got {manifest.describe()}. It is left as it is. Give each "
            "training a folder of its own; to go on from that checkpoint call load, to replace it call save"
        )
    return manifest


def _check_finite(folder: str, old: Manifest | None, new: Manifest) -> None:
    """Refuse tables with more NaNs and infinities than their checkpoint: some may be meant, as in a mask."""
    for name, table in new.tables.items():
        if not table.num_nonfinite:
            continue
        words = f"{folder}: {name}: expected finite numbers at step {new.step}, got {table.num_nonfinite} that are not"
        if old is None:
            _logger.warning("%s; they are saved, because there is no better checkpoint", words)
        elif table.num_nonfinite > checkpoint.num_nonfinite(folder, old.tables[name]):
            raise CheckpointError(
                f"{words}. The checkpoint of step {old.step} is kept: call load to go back to it, or save to replace "
                "it. A group with on_nonfinite='skip' drops the gradients that cause this"
            )


# Leftovers


def _rows_in(folder: str) -> list[str]:
    return [name for name in os.listdir(folder) if re.fullmatch(PART_NAME, name)]


def _half_written_in(folder: str) -> list[str]:
    return [name for name in os.listdir(folder) if name.endswith(HALF_WRITTEN)]


def _remove_unlisted(folder: str, may_have_none: bool) -> None:
    """Remove the files of ours that the manifest does not list; none if there is any doubt about the manifest."""
    with contextlib.suppress(OSError, InvalidArgumentError):
        rows = _rows_in(folder)
        # A save that wrote any of these rows has renamed its manifest by the end of this loop, or never will.
        for name in _half_written_in(folder):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(os.path.join(folder, name))
        listed = set() if may_have_none and not has_checkpoint(folder) else read_manifest(folder).files
        for name in set(rows) - listed:
            os.unlink(os.path.join(folder, name))


def _set_orphans_aside(folder: str) -> None:
    """Keep rows whose manifest has gone missing. Those of a first save that was cut off lie beside its beginning."""
    if not _half_written_in(folder):
        for name in _rows_in(folder):
            os.rename(os.path.join(folder, name), os.path.join(folder, name + _SET_ASIDE))


def can_resume(folder: str) -> bool:
    """Tell whether the folder has a checkpoint, and warn if it has only the rows of one."""
    if has_checkpoint(folder):
        return True
    if (rows := _rows_in(folder)) and not _half_written_in(folder):
        _logger.warning(
            "%s has %d files of rows but no %s, so the training begins anew. If you have that file, stop and put it "
            "back; otherwise the first save renames the rows to *%s",
            *(folder, len(rows), MANIFEST, _SET_ASIDE),
        )
    return False


# Loading


@contextlib.contextmanager
def opened(folder: str, settings: Settings | None) -> Iterator[Manifest]:
    """Yield the manifest of a checkpoint that fits the settings, if any. The caller is `waiting_for_lock`.

    Raises:
        InvalidArgumentError: it is damaged, foreign, or of other tables.
        OSError: it could not be read.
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
    """Another holds the folder's lock. Its arguments are those of `_locked`."""


@contextlib.contextmanager
def _locked(folder: str, shared: bool) -> Iterator[None]:
    """Keep a save apart from other saves and loads, where the file system can lock a folder. It never waits."""
    with folder_lock(folder, shared=shared) as is_free:
        if not is_free:
            raise _Busy(folder, shared)
        yield


def waiting_for_lock(function: Callable[P, R]) -> Callable[P, R]:
    """Make a call again once its folder is free. So it waits while it holds neither its own locks nor signals."""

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
            _logger.warning("waiting for the lock on %s: another program or thread saves there, or loads", folder)
        time.sleep(_POLL_SECONDS)
        waited += _POLL_SECONDS
