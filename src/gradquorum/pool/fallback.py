"""Decides which steps of a pool run in the chief.

A worker has only copies of the user's objects. So a step in which the user's function writes to one is discarded, and
computed in the chief, one batch after another. The same goes for a step that uses a value that no worker could get.
"""

from __future__ import annotations

import logging

from gradquorum.pool.unsent import UnsentError

_MAX_TRIES = 2
"""A loop tries the workers once more after its first write, because that write may have filled a cache."""

_logger = logging.getLogger("gradquorum")


class WriteError(Exception):
    """The user's function has written to a worker's copy of a variable. The argument is the variable's name."""


class Fallback:
    """Counts the steps of one pool that its workers could not compute.

    Attributes:
        num_steps: the number of such steps.
        reason: the cause of the latest one, or None.
    """

    def __init__(self, function: str, result: str) -> None:
        """For messages, `function` names the user's function, and `result` what it returns."""
        self._function = function
        self._result = result
        self.num_steps = 0
        self.reason: str | None = None
        self._num_in_loop = 0
        self._has_just_failed = False
        self._has_logged = False

    @property
    def has_given_up(self) -> bool:
        """Whether the rest of the current loop runs in the chief."""
        return self._num_in_loop >= _MAX_TRIES

    def begin_loop(self) -> None:
        """Give the workers another chance. Each loop may have another function, or find a cache full."""
        self._num_in_loop = 0

    def record_success(self) -> None:
        """Record that the workers have computed a step."""
        self._has_just_failed = False

    def record_failure(self, error: WriteError | UnsentError) -> None:
        """Record why the workers could not compute a step. Tell the user once if that keeps happening."""
        advice = ""
        if isinstance(error, WriteError):
            self.reason = f"{self._function} writes to {error}"
            advice = (
                f". To use the workers, write `return {self._result}, extra` in {self._function}, and move the write "
                "into the loop's body: `for extra in step.outputs: ...`. If no later batch and no other code reads "
                "the written values, open the pool with scratch_writes=True"
            )
        else:
            self.reason = f"{self._function} uses a value that the workers lack: {error}"
        self._num_in_loop += 1
        # Loops of a single step never give up, but each of their steps may fail.
        if (self.has_given_up or self._has_just_failed) and not self._has_logged:
            self._has_logged = True
            _logger.warning("the pool computes its batches in this process, because %s%s", self.reason, advice)
        self._has_just_failed = True
