"""Rejects what the user's function cannot do in a worker: add to the chief's objects, or hash a string.

A write to a worker's copy never reaches the chief. That is harmless if repeating the batch changes nothing more, as for
a cache or a hook's output. Otherwise the write adds up, as in a meter, and the chief would miss it. So after the first
writes to a value, the worker repeats the batch, and compares.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.pool.mirror.graph import Change, ObjectGraph
from gradquorum.pool.mirror.reach import Reach
from gradquorum.pool.mirror.snapshots import Snapshot
from gradquorum.pool.mirror.worker import HASHED, Layout, Place
from gradquorum.pool.variables import Digest, digest_of, names_in
from gradquorum.pool.worker import Task


class Guard:
    """Watches the copies of one job in a worker."""

    def __init__(
        self, graph: ObjectGraph, layout: Layout, message: str, is_sent_back: Callable[[object], bool] = lambda _: False
    ) -> None:
        """Start before the first batch.

        Args:
            graph: the worker's copies.
            layout: the chief's description of the job.
            message: the error for a write, with ``{name}`` for the value.
            is_sent_back: says whether the chief gets the changes to an object.
        """
        self._graph = graph
        self._originals = layout.originals
        self._is_sent_back = is_sent_back
        self._message = message
        self._step: int | None = None
        self._is_first_batch = True
        self._seen: set[Place] = set()
        """The entries that have changed before, in this worker or in the chief."""
        self._latest: list[Change] = []
        """The entries that the last batch was the first to write."""
        if layout.string_hash != hash(HASHED):
            _forbid_string_hashes(graph.reach)

    def before_batch(self, task: Task) -> None:
        """Set aside the changes that the chief has made since the last step."""
        if task.step != self._step:
            self._step = task.step
            self._new_changes(_has_changed_quickly)

    def after_batch(self) -> list[Change]:
        """Return the entries to pass to `check`. Only the first batch pays for reading large values in full."""
        new = self._new_changes(_has_changed if self._is_first_batch else _has_changed_quickly)
        new = [
            one for one in new if id(one.node.thing) not in self._originals and not self._is_sent_back(one.node.thing)
        ]
        self._is_first_batch = False
        # Each entry is checked in two batches, because an average of one batch does not change when that is repeated.
        suspects, self._latest = self._latest + new, new
        return suspects

    def check(self, suspects: list[Change], repeat: Callable[[], object]) -> None:
        """Raise if an entry keeps changing when `repeat` runs the last batch again.

        Two repetitions must start from the same model. The batch itself may have started from another.
        """
        digests = self._digests(suspects)
        for _ in range(2):
            try:
                repeat()
            except Exception:  # The user's function need not expect this call, so its failure proves nothing.
                return
            earlier, digests = digests, self._digests(suspects)
            if digests == earlier:
                return
        name = next(one.label for one, old, new in zip(suspects, earlier, digests, strict=True) if old != new)
        raise InvalidArgumentError(self._message.format(name=name))

    def _new_changes(self, has_changed: Callable[[Snapshot, object], bool]) -> list[Change]:
        new = [change for change in self._graph.changes(has_changed) if change.place not in self._seen]
        self._seen.update(change.place for change in new)
        return new

    def _digests(self, entries: list[Change]) -> list[Digest | None]:
        return [digest_of(entry.value(), self._graph.anatomy.rules) for entry in entries]


def _has_changed(snapshot: Snapshot, name: object) -> bool:
    return snapshot.has_changed()


def _has_changed_quickly(snapshot: Snapshot, name: object) -> bool:
    return snapshot.has_changed_quickly()


def _forbid_string_hashes(reach: Reach) -> None:
    """Shadow `hash` in the modules that call it. A `__hash__` method does not count, because its result stays here."""
    for function in reach.functions.values():
        if function.__name__ != "__hash__" and "hash" in names_in(function.__code__).globals:
            function.__globals__.setdefault("hash", _checked_hash)


def _checked_hash(value: object, /) -> int:
    if _has_string(value) and not _is_for_a_container():
        raise InvalidArgumentError(
            f"hash({value!r:.40}): a worker would get another number than your process, because Python salts the "
            "hashes of strings. For ids, use gradquorum.string_ids, or start Python with PYTHONHASHSEED=0. As the "
            "key of a cache, use the string or the tuple itself"
        )
    return hash(value)


def _is_for_a_container() -> bool:
    """Return whether a `__hash__` method is running, and not because the program has called `hash`."""
    names = [frame.f_code.co_name for frame, _ in traceback.walk_stack(sys._getframe())]  # noqa: TID251
    return next(name for name in reversed(names) if name in ("__hash__", _checked_hash.__name__)) == "__hash__"


def _has_string(value: object) -> bool:
    if isinstance(value, tuple | frozenset):
        return any(map(_has_string, value))
    return isinstance(value, str | bytes)
