"""`Log`, the list in which an accumulator collects the gradients of one step."""

from __future__ import annotations

from collections.abc import Iterable

from gradquorum.core.rounds.records import Contribution, RowShapes, conflict, merged_row_shapes


class Log:
    """Gradients in the order in which they will be summed.

    The lock of `AccumulatorState` guards a log while the log is being filled.

    Attributes:
        contributions: the entries. Each is one gradient, except that the first may be the sum of the oldest gradients,
            which were added up early to save memory.
        num_gradients: the total number of gradients in the contributions.
        num_bytes: the memory that the contributions keep alive.
        row_shapes: the shape of a row for each parameter, or None while it is unknown. All contributions agree on it.
        by_worker: the number of gradients from each worker that gave its name.
        num_from_departed: the number of gradients from workers that have since left, or None if not computed yet.
            `membership.py` maintains this count.
    """

    __slots__ = ("by_worker", "contributions", "num_bytes", "num_from_departed", "num_gradients", "row_shapes")

    def __init__(self, unknown_shapes: RowShapes) -> None:
        """Create an empty log. `unknown_shapes` has None for each parameter."""
        self.contributions: list[Contribution] = []
        self.num_gradients = 0
        self.num_bytes = 0
        self.row_shapes = unknown_shapes
        self.by_worker: dict[int | str, int] = {}
        self.num_from_departed: int | None = None

    @classmethod
    def of(cls, gradients: Iterable[Contribution], unknown_shapes: RowShapes) -> Log:
        """Build a log from contributions that each hold a single gradient."""
        log = cls(unknown_shapes)
        for gradient in gradients:
            log.append(gradient)
        return log

    def append(self, gradient: Contribution) -> None:
        """Append a gradient to a new log that is not in use yet.

        Ctrl-C could interrupt this method and leave the log half updated. So `AccumulatorState` does not call it on a
        log that is in use. It updates the attributes directly, with statements that Ctrl-C cannot interrupt.
        """
        self.contributions.append(gradient)
        self.num_gradients += 1
        self.num_bytes += gradient.num_bytes
        self.row_shapes = merged_row_shapes(self.row_shapes, gradient.row_shapes)
        if gradient.worker is not None:
            self.by_worker[gradient.worker] = self.by_worker.get(gradient.worker, 0) + 1

    def split(self, number: int, unknown_shapes: RowShapes) -> tuple[Log, Log]:
        """Split the log into its first `number` gradients and the others. Each entry must be a single gradient."""
        return Log.of(self.contributions[:number], unknown_shapes), Log.of(self.contributions[number:], unknown_shapes)

    def followed_by(self, late: Log, max_per_worker: int | None, unknown_shapes: RowShapes) -> tuple[Log, Log]:
        """Append the stale gradients in `late` to a copy of this log. Return the copy, and a log of those left out.

        A gradient is left out if its worker has reached `max_per_worker`, or if its row shape differs from the log's.
        Such a gradient waits for another step.
        """
        together, waiting = Log.of(self.contributions, unknown_shapes), Log(unknown_shapes)
        for gradient in late.contributions:
            count = 0 if gradient.worker is None else together.by_worker.get(gradient.worker, 0)
            is_full = max_per_worker is not None and count >= max_per_worker
            fits = not is_full and conflict(together.row_shapes, gradient.row_shapes) is None
            (together if fits else waiting).append(gradient)
        return together, waiting
