"""Finds the writes of the user's function to a worker's copies."""

from __future__ import annotations

from collections.abc import Collection

from gradquorum.pool.fallback import WriteError
from gradquorum.pool.mirror.graph import ObjectGraph
from gradquorum.pool.mirror.hashes import forbid_string_hashes
from gradquorum.pool.mirror.worker import HASHED, Layout


class WriteWatch:
    """Watches the copies of one job. Create it just before the first batch, when the modules' variables are set."""

    def __init__(self, graph: ObjectGraph, layout: Layout) -> None:
        """`graph` holds the worker's copies, and `layout` is the chief's description of the job."""
        self._graph = graph
        if layout.string_hash != hash(HASHED):
            forbid_string_hashes(graph.reach)
        self.accept(())

    def accept(self, received: Collection[int]) -> None:
        """Record the chief's changes. `received` has the `id` of each object that they have changed in place."""
        for change in list(self._graph.changes(lambda snapshot, _: snapshot.holds_any(received))):
            self._graph.accept(change, change.value())
        self._graph.drop_unreachable()

    def check(self) -> None:
        """Raise `WriteError` if anything else has changed."""
        for change in self._graph.changes(lambda snapshot, _: snapshot.has_changed()):
            raise WriteError(change.label)
