"""Tells which gradients were computed from parameters that a rollback or an edit has since replaced."""

from __future__ import annotations

import math

from gradquorum.core.rounds.membership import Worker


class Rollbacks:
    """What one accumulator remembers of its rollbacks. The lock of `AccumulatorState` guards it.

    A gradient's step alone does not tell, because training reaches an undone step again. But a worker's handle says
    when it reads the step, so we know which workers have not read it since.
    """

    __slots__ = ("edited_at", "latest_undone", "outdated", "readers")

    def __init__(self) -> None:
        self.latest_undone: float = -math.inf
        """The latest step that a worker may have read before the global step was lowered."""
        self.readers: set[Worker] = set()
        """The live workers that begin their steps through a handle."""
        self.outdated: dict[Worker | None, float] = {}
        """The workers that have not read the step since, each with its latest valid step.

        After a rollback, but not after an edit, a worker's next gradient also removes it from here.
        """
        self.edited_at = 0.0
        """The time of the latest edit of the parameters, or 0 once the chief has begun a take."""

    def lowered(self, step: int, latest_undone: int) -> Rollbacks:
        """Return the record for after the global step is lowered to `step`, so that a commit can swap it in."""
        after = Rollbacks()
        after.latest_undone = max(self.latest_undone, latest_undone)
        after.readers, after.edited_at = self.readers, self.edited_at
        after.outdated = {worker: min(step, self.outdated.get(worker, step)) for worker in self.readers.copy()}
        return after

    def is_outdated(self, local_step: int | None, worker: Worker | None) -> bool:
        """Return whether a worker has read `local_step` before a rollback undid it."""
        return local_step is not None and local_step > self.outdated.get(worker, math.inf)

    def outdate_readers(self) -> None:
        """Treat whatever step each worker has read as undone."""
        self.outdated = dict.fromkeys(self.readers, -math.inf)

    def must_repeat(self, worker: Worker | None) -> bool:
        """Return whether a worker has not begun a step since the parameters were edited."""
        return self.outdated.get(worker) == -math.inf

    def note_read(self, worker: Worker) -> None:
        """Record that a worker begins a step."""
        self.readers.add(worker)
        self.outdated.pop(worker, None)

    def forget(self, worker: Worker) -> None:
        """Forget a worker that has left."""
        self.readers.discard(worker)
        self.outdated.pop(worker, None)
