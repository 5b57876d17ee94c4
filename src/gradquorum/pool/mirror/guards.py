"""Rejects what the user's function cannot do in a worker: add to the chief's objects, or hash a string.

A write to a worker's copy never reaches the chief. That is harmless if repeating the batch changes nothing more, as for
a cache or a hook's output. Otherwise the write adds up, as in a meter, and the chief would miss it. So after the first
writes to a value, the worker repeats the batch, and compares.

A cache only gains and loses keys. So changing a number that the chief has put into a dict is always rejected.
"""

from __future__ import annotations

import sys
import traceback
from collections.abc import Callable, Iterable

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.pool.mirror.graph import Change, ObjectGraph
from gradquorum.pool.mirror.reach import Reach
from gradquorum.pool.mirror.snapshots import Snapshot, is_same
from gradquorum.pool.mirror.worker import HASHED, Place, WorkerMirror
from gradquorum.pool.variables import Digest, digest_of, names_in
from gradquorum.pool.worker import Task

_MAX_ITEMS = 1024


class Guard:
    """Watches the copies of one job in a worker."""

    def __init__(
        self,
        graph: ObjectGraph,
        mirror: WorkerMirror,
        message: str,
        is_sent_back: Callable[[object, str | None], bool] = lambda *_: False,
    ) -> None:
        """Start before the first batch.

        Args:
            graph: the worker's copies.
            mirror: applies the chief's changes to them.
            message: the error for a write, with ``{name}`` for the value.
            is_sent_back: says whether the chief gets the changes to an object's attribute, or to its content.
        """
        self._graph = graph
        self._mirror = mirror
        self._is_sent_back = is_sent_back
        self._message = message
        self._step: int | None = None
        self._is_first_batch = True
        self._seen: set[Place] = set()
        """The entries that have changed before, in this worker or in the chief."""
        self._latest: list[Change] = []
        """The entries that the last batch was the first to write."""
        self._dicts = {id(one): one for one in graph.dicts() if self._is_lost(one, None)}
        self._numbers = {key: _numbers_in(one) for key, one in self._dicts.items()}
        """The numbers that the chief has put into each of those dicts."""
        if mirror.layout.string_hash != hash(HASHED):
            _forbid_string_hashes(graph.reach)

    def before_batch(self, task: Task) -> None:
        """Set aside the changes that the chief has made since the last step."""
        if task.step != self._step:
            self._step = task.step
            self._unseen(self._graph.changes(_has_changed_quickly))
        while self._mirror.overwritten:
            if (key := self._mirror.overwritten.pop()) in self._dicts:
                self._numbers[key] = _numbers_in(self._dicts[key])

    def after_batch(self) -> list[Change]:
        """Return the entries to pass to `check`. Only the first batch pays for reading large values in full."""
        changes = list(self._graph.changes(_has_changed if self._is_first_batch else _has_changed_quickly))
        for change in changes:
            key = id(change.node.thing)
            for name, number in self._numbers.get(key, ()):
                if not is_same(number, self._dicts[key].get(name, number)):
                    raise InvalidArgumentError(self._message.format(name=f"{change.label}[{name!r}]"))
        new = [one for one in self._unseen(changes) if self._is_lost(one.node.thing, one.name)]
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

    def _is_lost(self, thing: object, name: str | None) -> bool:
        return id(thing) not in self._mirror.layout.originals and not self._is_sent_back(thing, name)

    def _unseen(self, changes: Iterable[Change]) -> list[Change]:
        new = [change for change in changes if change.place not in self._seen]
        self._seen.update(change.place for change in new)
        return new

    def _digests(self, entries: list[Change]) -> list[Digest | None]:
        return [digest_of(entry.value(), self._graph.anatomy.rules) for entry in entries]


def _numbers_in(items: dict[object, object]) -> list[tuple[object, object]]:
    """Return the items that are numbers, unless there are too many to compare after each batch."""
    return [item for item in items.items() if type(item[1]) in (int, float)] if len(items) <= _MAX_ITEMS else []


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
