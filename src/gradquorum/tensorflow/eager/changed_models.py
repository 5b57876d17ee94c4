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
from collections.abc import Iterable, Iterator, Mapping
from typing import NoReturn

import tensorflow as tf

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.values.text import printable
from gradquorum.tensorflow import _compat
from gradquorum.tensorflow._compat import Trackable
from gradquorum.tensorflow.eager.checkpoint import STATE_NAME, CheckpointState, unchecked_states
from gradquorum.tensorflow.eager.containers import as_builtin, trackables_in

_INDEX = re.compile(r"(?<=[/\[])(\d+)(?=[/\]])")
"""A position in a key such as ``model/accs/0/accumulator_state`` or ``model/accs[0]/accumulator_state``."""
_ADVICE = (
    "To go on without those gradients, call accumulator_ref.discard() on each accumulator between the restore and its "
    "first use, also on those that the model creates later. Or create them all with trackable=False, or restore a "
    "checkpoint from right after take_grad"
)


class _Restore:
    """One restore of a file that has accumulators. It keeps no object alive.

    Args:
        file: the restored file.
        keys: the keys of the file's accumulators.
        roots: the objects from which the model's accumulators can be reached.
    """

    def __init__(self, file: _compat.RestoredFile, keys: set[str], roots: Iterable[Trackable]) -> None:
        self._path, self._matched, self._keys = file.path, file.matched, keys
        self._roots = [weakref.ref(root) for root in roots]
        self._states: weakref.WeakKeyDictionary[CheckpointState, frozenset[str]] = weakref.WeakKeyDictionary()
        """The model's accumulators, each with the keys of the dicts that lead to it."""
        self._noticed: weakref.WeakSet[CheckpointState] = weakref.WeakSet()
        self._new_variables: list[weakref.ref[tf.Variable]] = []
        """The model's trainable variables that the file lacks."""
        self._uses: set[tuple[str, bool]] = set()
        """The key of each accumulator that has had an apply or a take, and whether it was a take."""
        self._taken_lists: set[str] = set()
        """The lists from which restored gradients were taken while they might still grow. See `_list_of`."""
        self._has_passed = False
        """Whether the check before an apply has passed since the last search."""
        self._search()
        self._is_complete = True
        """A model that creates its accumulators late may still be filling a list, until it uses one of them again."""

    @property
    def is_alive(self) -> bool:
        return any(root() is not None for root in self._roots)

    def notice(self, state: CheckpointState) -> None:
        if state not in self._states and state not in self._noticed:
            self._noticed.add(state)
            self._search()

    def check(self, state: CheckpointState, is_take: bool) -> None:
        if state not in self._states:
            return
        use = state.restored_key, is_take
        if use in self._uses and not self._is_complete:
            self._is_complete, self._has_passed = True, False
        if is_take or not self._has_passed:
            self._check_model(is_take)
            self._has_passed = True
        if self._has_restored(state):
            self._uses.add(use)

    def _check_model(self, is_take: bool) -> None:
        restored = [state for state in self._states if self._has_restored(state)]
        filled = [state for state in restored if state in unchecked_states and state.num_pending()]
        lists = set(map(self._list_of, filled))
        absent = self._keys - {state.restored_key for state in restored}
        if self._is_complete:
            taken_lists, self._taken_lists = self._taken_lists, set()
            if mismatch := _find_missing(absent, taken_lists):
                self._reject(mismatch, "A take has already returned such gradients, so restore again")
        missing = _find_missing(absent, lists | self._taken_lists)
        if mismatch := self._find_addition(filled) or (missing if self._is_complete else None):
            self._reject(mismatch, "Nothing has changed")
        if missing and is_take:
            self._taken_lists |= lists
        elif not missing and (is_take or not filled):
            unchecked_states.difference_update(restored)

    def _reject(self, mismatch: str, effect: str) -> NoReturn:
        raise InvalidArgumentError(
            f"{printable(self._path)} has pending gradients, so the model must have the same accumulators as when it "
            f"was saved, but {mismatch}. {effect}. {_ADVICE}"
        )

    def _has_restored(self, state: CheckpointState) -> bool:
        return state.restored_path == self._path

    def _list_of(self, state: CheckpointState) -> str:
        """Return a regular expression for the keys that differ from the accumulator's only by positions in lists."""
        parts = _INDEX.split(state.restored_key)
        names = self._states[state]
        return "".join(r"\d+" if part.isdigit() and part not in names else re.escape(part) for part in parts)

    def _find_addition(self, filled: list[CheckpointState]) -> str | None:
        """Describe a new part of the model that does not suit the accumulators with pending gradients."""
        counts = {state.num_pending() for state in filled}
        for state in list(self._states):
            if filled and not self._has_restored(state) and not state.is_closed and state.num_pending() not in counts:
                return f"the checkpoint lacks the model's {state.describe()}"
        # A list keeps its length if one table is frozen and another is added.
        listed = [state for state in filled if self._list_of(state) != re.escape(state.restored_key)]
        for reference in self._new_variables:
            if (variable := reference()) is not None and any(state.fits(variable) for state in listed):
                name = printable(variable.name)
                return f"the checkpoint lacks the trainable variable {name}, which may get another table's gradients"
        return None

    def _search(self) -> None:
        if not unchecked_states:  # No check will need the result.
            return
        roots = [root for reference in self._roots if (root := reference()) is not None]
        matched = set(map(id, self._matched.values()))
        states, new_variables = {}, []
        for one, names in _objects_below(roots):
            if isinstance(one, CheckpointState):
                states[one] = names | self._states.get(one, frozenset())  # A dict may have died with the first root.
            elif id(one) not in matched and _is_trainable_variable(one):
                new_variables.append(weakref.ref(one))
        if any(state not in self._states for state in states):
            self._is_complete = False
        self._states, self._new_variables = weakref.WeakKeyDictionary(states), new_variables
        self._has_passed = False


def _find_missing(absent: set[str], lists: set[str]) -> str | None:
    """Describe a key that one of the lists lacks. An absent accumulator with a name of its own does no harm."""
    for key in sorted(absent):
        if any(re.fullmatch(pattern, key) for pattern in lists):
            where = printable(key.removesuffix(f"/{STATE_NAME}"))
            return f"the model lacks {where}, so the others in that list may have got another table's gradients"
    return None


def _is_trainable_variable(one: Trackable) -> bool:
    """A variable of Keras 3 is no `tf.Variable`. Integer variables, such as counters, are trainable by default."""
    return hasattr(type(one), "assign_sub") and bool(one.trainable) and tf.as_dtype(one.dtype).is_floating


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
    _restores[frozenset(map(id, children))] = _Restore(restored, keys, [restored.root, *children])


def _objects_below(roots: list[Trackable]) -> Iterator[tuple[Trackable, frozenset[str]]]:
    """Yield each object with the keys of the dicts that lead to it, because a key may look like a position."""
    pending = [(root, frozenset[str]()) for root in reversed(roots)]
    seen = {}
    while pending:
        one, names = pending.pop()
        if id(one) in seen:
            continue
        seen[id(one)] = one  # A child may be a temporary object, whose id would be used again.
        yield one, names
        with contextlib.suppress(ValueError):  # A container that cannot be saved may still be part of the model.
            for name, child in _compat.children_of(one).items():
                pending.append((child, names.union(_dict_keys_in(one, name))))


def _dict_keys_in(owner: Trackable, name: str) -> Iterator[str]:
    """Yield the keys of dicts in a child's name. In a Keras 3 layer, that name is a path such as ``accs[users][0]``."""
    if isinstance(owner, Mapping):
        yield name
    elif name.endswith("]"):
        attribute, *keys = name.replace("]", "").split("[")
        value = vars(owner).get(attribute)
        for key in keys:
            value = as_builtin(value)
            if isinstance(value, dict):
                yield key
                value = value.get(key)
            elif isinstance(value, list | tuple):
                value = value[int(key)]
