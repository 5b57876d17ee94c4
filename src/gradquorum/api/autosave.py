"""When `Parameters` save to their folder without being asked to."""

from __future__ import annotations

import atexit
import logging
import os
import threading
import weakref

from gradquorum.core.errors import CheckpointError, ParametersClosedError
from gradquorum.targets.store import AbstractStore

_logger = logging.getLogger("gradquorum")


class _LastSave(threading.Thread):
    """Saves parameters that were dropped. The program waits for it when it ends."""


def wait_for_dropped() -> None:
    """Wait until all dropped parameters are saved: the caller may be about to read their folder."""
    for thread in threading.enumerate():
        if isinstance(thread, _LastSave) and thread.is_alive() and thread is not threading.current_thread():
            thread.join()


class Autosave:
    """Saves at each multiple of a period; without one, when its owner is closed or dropped, or the program ends."""

    def __init__(self, owner: object, store: AbstractStore, folder: str, every: int | None, is_saved: bool) -> None:
        self.folder = folder
        self._store, self._every, self._process = store, every, os.getpid()
        self._num_edits, self._is_checked = 0, False
        self._saved = self._content() if is_saved else None
        self._finalizer = weakref.finalize(owner, self._dropped)
        self._finalizer.atexit = False
        atexit.register(self._abandoned)  # after the exit handlers that end the store, so it runs before them

    def _content(self) -> tuple[int, int]:
        """Return what differs whenever the tables may."""
        return self._store.reader.step, self._num_edits

    def edited(self) -> None:
        """Take note of a change that no step tells."""
        self._num_edits += 1

    def mark_saved(self) -> None:
        """Take note that the tables hold nothing that a restart would lose."""
        self._saved = self._content()

    def save(self, *, is_automatic: bool) -> None:
        """Save to the folder."""
        content = self._content()  # first: an update of another thread may follow the save at once
        self._store.save(self.folder, is_automatic=is_automatic)
        self._saved, self._is_checked = content, True

    def before_update(self) -> None:
        """Raise before the training what would make its saves fail."""
        if not self._is_checked:
            self._store.check_can_save(self.folder)
            self._is_checked = True

    def after_update(self, step: int) -> None:
        """Save if that step is due."""
        if self._every is not None and step % self._every == 0:
            self.save(is_automatic=True)

    def finish(self) -> None:
        """Save any changes; with a period, warn of them. A refusal is raised once, so that a second close succeeds."""
        if self._saved == (content := self._content()):
            return
        if self._every is not None:
            _logger.warning(
                "the parameters of step %d end unsaved: %s is saved only at multiples of checkpoint_every=%d. To keep "
                "them, call save before they are closed",
                *(content[0], self.folder, self._every),
            )
            return
        try:
            self.save(is_automatic=True)
        except CheckpointError:
            self._saved = content
            raise
        except ParametersClosedError:  # by a load that failed
            pass

    def stop(self) -> None:
        """Save no more."""
        self._finalizer.detach()
        atexit.unregister(self._abandoned)

    def _dropped(self) -> None:
        """Save in a thread: a finalizer may run under any lock."""
        try:
            _LastSave(target=self._abandoned, name="gradquorum-save", daemon=False).start()
        except RuntimeError:  # the interpreter is about to end
            self._abandoned()

    def _abandoned(self) -> None:
        self.stop()
        if os.getpid() != self._process or not os.path.exists(self.folder):  # a temporary folder stays removed
            return
        try:
            self.finish()
        except Exception as error:
            _logger.error("Parameters that were never closed could not be saved to %s: %s", self.folder, error)
