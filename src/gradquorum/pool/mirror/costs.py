"""Names the values that slow a pool down, because the chief reads or sends them in every step."""

from __future__ import annotations

import collections
import contextlib
import functools
import logging
from collections.abc import Callable, Iterator
from time import monotonic, thread_time

_SLOW_SECONDS = 0.001
_SLOW_TIMES = 10

_logger = logging.getLogger("gradquorum")


class SlowValues:
    """Calls ``warn(name)`` once the work on a value has been slow `_SLOW_TIMES` times in a row.

    The work is slow if it takes at least `_SLOW_SECONDS`, and at least `share` of the time since it was last done.
    """

    def __init__(self, share: float, warn: Callable[[str], None]) -> None:
        self._share = share
        self._warn = warn
        self._done_at: dict[str, float] = {}
        self._times_slow = collections.Counter[str]()

    @contextlib.contextmanager
    def timing(self, name: str) -> Iterator[None]:
        """Time the work on one value."""
        began = thread_time()
        yield
        cost = thread_time() - began
        now = monotonic()
        period = now - self._done_at.get(name, now)
        self._done_at[name] = now
        if cost < max(_SLOW_SECONDS, self._share * period):
            self._times_slow[name] = 0
            return
        self._times_slow[name] += 1
        if self._times_slow[name] == _SLOW_TIMES:
            self._warn(name)


@functools.cache  # Each epoch has a mirror of its own, and must not repeat the warning.
def warn_of_slow_reads(name: str) -> None:
    """Tell the user how to spare the chief from reading a constant."""
    _logger.warning(
        "%s holds data that slows the steps down, because the pool reads all of it around each batch, to find changes. "
        "If the workers do not need it, keep it in a variable that their function does not refer to. If it is a "
        "constant array, save it with np.save, and open it with np.load(path, mmap_mode='r'). In a model, you can make "
        "it an nn.Parameter with requires_grad=False instead. Load any other constant, such as a tokenizer, in a "
        "function with @functools.cache",
        name,
    )
