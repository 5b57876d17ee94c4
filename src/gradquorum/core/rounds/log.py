"""The log of an open round: the gradients that one take will get together."""

from __future__ import annotations

from collections.abc import Iterable

from gradquorum.core.rounds.records import Contribution, RowShapes, conflict, merged_row_shapes


class Log:
    """Gradients in the order in which they count. Guarded by the lock of its round, until it is detached.

    Attributes:
        contributions: the gradients; the merged prefix of the log is one contribution.
        num_gradients: in all of them.
        num_bytes: memory that they keep alive.
        row_shapes: the row shapes, on which they agree.
        by_worker: how many gradients each named worker has here.
        num_from_left: how many are of workers that have left; None until `Membership`, which keeps it, first needs it.
    """

    __slots__ = ("by_worker", "contributions", "num_bytes", "num_from_left", "num_gradients", "row_shapes")

    def __init__(self, no_row_shapes: RowShapes) -> None:
        self.contributions: list[Contribution] = []
        self.num_gradients = 0
        self.num_bytes = 0
        self.row_shapes = no_row_shapes
        self.by_worker: dict[int | str, int] = {}
        self.num_from_left: int | None = None

    @classmethod
    def of(cls, gradients: Iterable[Contribution], no_row_shapes: RowShapes) -> Log:
        """Return a log of gradients none of which is merged yet."""
        log = cls(no_row_shapes)
        for gradient in gradients:
            log.append(gradient)
        return log

    def append(self, gradient: Contribution) -> None:
        """Add one gradient to a log that no round has yet: in a round it takes a commit."""
        self.contributions.append(gradient)
        self.num_gradients += 1
        self.num_bytes += gradient.num_bytes
        self.row_shapes = merged_row_shapes(self.row_shapes, gradient.row_shapes)
        if gradient.worker is not None:
            self.by_worker[gradient.worker] = self.by_worker.get(gradient.worker, 0) + 1

    def split(self, number: int, no_row_shapes: RowShapes) -> tuple[Log, Log]:
        """Return the first so many gradients, and the rest. None may be merged yet."""
        return Log.of(self.contributions[:number], no_row_shapes), Log.of(self.contributions[number:], no_row_shapes)

    def followed_by(self, late: Log, max_per_worker: int | None, no_row_shapes: RowShapes) -> tuple[Log, Log]:
        """Return this log with late gradients behind, and those of them that have to wait for a later round.

        These are the ones that their worker has no place for, or whose row shape is another.
        """
        together, waiting = Log.of(self.contributions, no_row_shapes), Log(no_row_shapes)
        for gradient in late.contributions:
            count = 0 if gradient.worker is None else together.by_worker.get(gradient.worker, 0)
            is_full = max_per_worker is not None and count >= max_per_worker
            fits = not is_full and conflict(together.row_shapes, gradient.row_shapes) is None
            (together if fits else waiting).append(gradient)
        return together, waiting
