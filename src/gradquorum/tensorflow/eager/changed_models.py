"""Rejects the pending gradients that a checkpoint has brought into a model with other accumulators.

TensorFlow matches a list's elements by position, and leaves a new object as it is. So with one accumulator fewer, a
table may get its neighbor's gradients. With one more, that accumulator lags behind, and its take waits forever.

The check waits for the first apply or take, because a program may create its accumulators late, discard the gradients,
or only predict. TensorFlow does not show a saver the objects that it has not matched, so we wrap its `restore`.
"""

from __future__ import annotations

import contextlib
import functools
import re
import weakref
from collections.abc import Iterable, Iterator

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.values.text import printable
from gradquorum.tensorflow import _compat
from gradquorum.tensorflow._compat import Trackable
from gradquorum.tensorflow.eager.checkpoint import STATE_NAME, CheckpointState, unchecked_states
from gradquorum.tensorflow.eager.containers import trackables_in

_INDEX = re.compile(r"(?<=[/\[])\d+(?=[/\]])")
"""A position in a key such as ``model/accs/0/accumulator_state`` or ``model/accs[0]/accumulator_state``."""


class _Restore:
    """One restore of a file that has accumulators. It keeps no object alive.

    Args:
        path: the file's prefix.
        keys: the keys of the file's accumulators.
        roots: the objects from which the model's accumulators can be reached.
    """

    def __init__(self, path: str, keys: set[str], roots: Iterable[Trackable]) -> None:
        self._path, self._keys = path, keys
        self._roots = [weakref.ref(root) for root in roots]
        self._states: weakref.WeakSet[CheckpointState] = weakref.WeakSet()
        self._noticed: weakref.WeakSet[CheckpointState] = weakref.WeakSet()
        self._has_passed = False
        """Whether the check before an apply has passed since the last search."""
        self._search()
        self._num_at_restore = len(self._states)

    @property
    def is_alive(self) -> bool:
        return any(root() is not None for root in self._roots)

    def notice(self, state: CheckpointState) -> None:
        if state not in self._states and state not in self._noticed:
            self._noticed.add(state)
            self._search()

    def check(self, state: CheckpointState, is_take: bool) -> None:
        if state not in self._states or (self._has_passed and not is_take):
            return
        states = list(self._states)
        # A model that creates its accumulators late may still be filling a list while it applies gradients.
        is_complete = is_take or len(states) == self._num_at_restore
        filled = [one for one in states if one in unchecked_states and self._has_restored(one) and one.num_pending()]
        if filled and (mismatch := self._find_mismatch(states, filled, is_complete)):
            raise InvalidArgumentError(
                f"{printable(self._path)} has pending gradients, so the model must have the same accumulators as when "
                f"it was saved, but {mismatch}. Nothing has changed. To go on without those gradients, call "
                "accumulator_ref.discard() on each accumulator after the restore, or create them all with "
                "trackable=False. Or restore a checkpoint from right after take_grad"
            )
        self._has_passed = True
        if is_take or not filled:
            unchecked_states.difference_update(filter(self._has_restored, states))

    def _has_restored(self, state: CheckpointState) -> bool:
        return state.restored_path == self._path

    def _find_mismatch(
        self, states: list[CheckpointState], filled: list[CheckpointState], is_complete: bool
    ) -> str | None:
        counts = {state.num_pending() for state in filled}
        for state in states:
            if not self._has_restored(state) and not state.is_closed and state.num_pending() not in counts:
                return f"the checkpoint lacks the model's {state.describe()}"
        # If an accumulator with a name of its own is missing, the others still get the right gradients.
        lists = {_INDEX.sub("", state.restored_key) for state in filled}
        missing = self._keys - {state.restored_key for state in states if self._has_restored(state)}
        for key in sorted(missing):
            if is_complete and _INDEX.sub("", key) in lists:
                where = printable(key.removesuffix(f"/{STATE_NAME}"))
                return f"the model lacks {where}, so the others in that list may have got another table's gradients"
        return None

    def _search(self) -> None:
        if unchecked_states:  # Otherwise no check will need the result.
            roots = [root() for root in self._roots]
            self._states = weakref.WeakSet(_states_below([root for root in roots if root is not None]))
            self._has_passed = False


_restores: dict[frozenset[int], _Restore] = {}
"""The latest restore into each set of objects, by their ids."""


def notice(state: CheckpointState) -> None:
    """Find out whether an accumulator belongs to a restored model. It may have been created after the restore."""
    if unchecked_states:
        for restore in list(_restores.values()):
            restore.notice(state)


def check_restores(state: CheckpointState, is_take: bool) -> None:
    """Raise `InvalidArgumentError` if the accumulator's model does not match the pending gradients that it has got."""
    if unchecked_states:
        for restore in list(_restores.values()):
            restore.check(state, is_take)


def record_restores() -> None:
    """Record each restore of a file that has accumulators."""
    original = _compat.TrackableSaver.restore

    @functools.wraps(original)
    def restore(saver: object, *args: object, **kwargs: object) -> object:
        status = original(saver, *args, **kwargs)
        if restored := _compat.restored_file(status):
            _record(restored)
        return status

    _compat.TrackableSaver.restore = restore


def _record(restored: _compat.RestoredFile) -> None:
    keys = {key for key in restored.keys if key.endswith(f"/{STATE_NAME}")}
    if not keys:
        return
    for ids, restore in list(_restores.items()):
        if not restore.is_alive:
            _restores.pop(ids, None)
    # The root is often a `tf.train.Checkpoint` that lives only for this call, and so do the containers in it.
    children = list(trackables_in(restored.list_children()))
    _restores[frozenset(map(id, children))] = _Restore(restored.path, keys, [restored.root, *children])


def _states_below(roots: list[Trackable]) -> Iterator[CheckpointState]:
    pending, seen = list(roots), {}
    while pending:
        one = pending.pop()
        if id(one) in seen:
            continue
        seen[id(one)] = one  # A child may be a temporary object, whose id would be used again.
        if isinstance(one, CheckpointState):
            yield one
        with contextlib.suppress(ValueError):  # A container that cannot be saved may still be part of the model.
            pending += _compat.children_of(one).values()
