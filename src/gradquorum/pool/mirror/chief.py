"""The chief's side of the mirror: pickles the changes to the objects that the user's function can reach."""

from __future__ import annotations

import types
from collections.abc import Callable, Hashable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext

from gradquorum.pool.installed import is_users
from gradquorum.pool.mirror.anatomy import Anatomy
from gradquorum.pool.mirror.costs import SlowValues, warn_of_slow_reads
from gradquorum.pool.mirror.graph import Change, ObjectGraph
from gradquorum.pool.mirror.packing import ChangePacker
from gradquorum.pool.mirror.snapshots import Snapshot, is_same
from gradquorum.pool.mirror.worker import ABSENT
from gradquorum.pool.pickling import Reducer
from gradquorum.pool.worker import Parcel

_SLOW_SHARE = 0.15
"""Warn if the chief's reading of one value takes this share of the steps. The workers read it too."""


class ChiefMirror:
    """The originals of one job.

    Attributes:
        graph: the objects. Pickle its `layout` with the job.
        parcels: the latest change of each entry that has changed.
        is_outdated: whether the workers need a new job, for example because a change has brought in new code.
        late_code: the functions, classes and modules that changes have brought in, for the next job's mirror.
    """

    def __init__(
        self,
        function: object,
        what: str,
        anatomy: Anatomy,
        *,
        instances: Iterable[object] = (),
        late_code: Iterable[object] = (),
    ) -> None:
        """Record the state of all that `function` can reach, as `ObjectGraph` does.

        `late_code` is the last mirror's, so that a loop that alternates between two functions needs only two new jobs.
        """
        self._anatomy = anatomy
        self.late_code = list(late_code)
        self.graph = ObjectGraph(function, what, anatomy, instances, self.late_code)
        self.parcels: dict[Hashable, Parcel] = {}
        self.is_outdated = False
        self._reads = SlowValues(_SLOW_SHARE, warn_of_slow_reads)

    def update(self, sending: Callable[[str], AbstractContextManager[object]] = nullcontext) -> None:
        """Add a parcel for each entry that has changed since the last call, each inside ``sending(its name)``."""
        for change in list(self.graph.changes(self.has_changed)):
            with sending(change.label):
                self._send(change)
        self.graph.drop_unreachable()

    def has_changed(self, snapshot: Snapshot, name: Callable[[], str]) -> bool:
        """Return whether a value has changed in place. Warn if reading it slows the steps down."""
        if not snapshot.is_large:
            return snapshot.has_changed()
        with self._reads.timing(name()):
            return snapshot.has_changed()

    def _send(self, change: Change) -> None:
        """Pickle an entry's new value, and record it."""
        value = change.value()
        self.graph.accept(change, value)
        if change.name is None:
            value = self._anatomy.content_of(value)
        elif not (change.node.is_root or self._is_copied(change.node.thing, change.name, value)):
            return
        content = self._pack(value, change.label, self._anatomy.rules.reduce, self.graph.references)
        self.parcels[change.place] = Parcel(content)

    def _is_copied(self, instance: object, name: str, value: object) -> bool:
        """Return whether pickling an instance would copy an attribute as it is, despite the user's `__getstate__`."""
        get_state = type(instance).__getstate__
        if value is ABSENT or not (isinstance(get_state, types.FunctionType) and is_users(get_state)):
            return True
        state = instance.__getstate__()
        if isinstance(state, dict) and (name not in state or state[name] is None or is_same(state[name], value)):
            return name in state and is_same(state[name], value)
        self.is_outdated = True
        return False

    def pack(self, value: object, what: str, reduce: Reducer) -> bytes:
        """Pickle the new value of an attribute of one of the `instances` in full, for `WorkerMirror.unpack`."""
        return self._pack(value, what, reduce, self.graph.root_references())

    def _pack(self, value: object, what: str, reduce: Reducer, references: Mapping[int, int]) -> bytes:
        packer = ChangePacker(self._anatomy.rules.known, self.graph.reach, references)
        content = packer.pack(value, what, reduce)
        self.late_code += packer.new_code
        self.is_outdated |= bool(packer.new_code)
        return content
