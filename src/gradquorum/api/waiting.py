"""Waits for something that another process has yet to create."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from typing import TypeVar

from gradquorum.core.errors import DeadlineExceededError, GradQuorumError
from gradquorum.core.inputs.arguments import check_timeout
from gradquorum.core.system.clock import Deadline
from gradquorum.targets.futures import LongWait

T = TypeVar("T")

_POLL_SECONDS = 0.1

_logger = logging.getLogger("gradquorum")


def wait_until_found(
    what: str, find: Callable[[], T], timeout: float | None, describe: Callable[[GradQuorumError], str | None]
) -> T:
    """Retry `find` for `timeout` seconds, or call it once if `timeout` is None.

    `describe` returns what an error says is missing, such as "the server is", or None if the error is final.
    """
    if timeout is None:
        return find()
    deadline, wait = Deadline(check_timeout(timeout)), LongWait()
    while True:
        try:
            return find()
        except GradQuorumError as error:
            missing = describe(error)
            if missing is None:
                raise
            if deadline.passed:
                words = f"{what}: {missing} still missing after {timeout} s: {error}"
                raise DeadlineExceededError(words, have=0, need=1) from None
            if wait.is_due():
                _logger.warning("%s has waited %.0f s, and %s still missing: %s", what, wait.seconds, missing, error)
        time.sleep(deadline.left(_POLL_SECONDS))
