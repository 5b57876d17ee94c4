"""Gives a Keras 3 layer children such as ``accumulators[0]``, because it hides its lists and dicts from checkpoints.

TensorFlow has no hook for this, so we wrap the method that lists an object's children.
"""

from __future__ import annotations

import functools
import inspect
import sys
import weakref
from collections import OrderedDict
from collections.abc import Iterable, Iterator

from gradquorum.tensorflow import _compat
from gradquorum.tensorflow._compat import Trackable
from gradquorum.tensorflow.eager.checkpoint import trackable_ids
from gradquorum.tensorflow.eager.containers import as_builtin, is_container, members_of
from gradquorum.tensorflow.eager.wrappers import skipped_objects

_MAX_DEPTH = 32
"""The search ends at this depth, because a long chain of the program's objects would overflow the stack."""
_MAX_LENGTH = 20_000
"""A longer container holds data, such as a vocabulary, and is not searched."""
_MAX_ALIAS_LENGTH = 100
"""Once all accumulators are found, a container is searched only if it has at most this many other elements.

A program may hold an accumulator under a second name, and have only that name when it restores.
"""
_MAX_SAMPLES, _SAMPLES_PER_DICT = 100, 10
"""Non-string keys mostly lead to data. So of their values that are no accumulators, only so many are searched."""

_visited_layers: weakref.WeakValueDictionary[int, Trackable] = weakref.WeakValueDictionary()
"""The layers that a checkpoint has visited, by id. They may hold the state of accumulators yet to come."""


def track_in_keras_layers() -> None:
    """Make checkpoints store the trackable accumulators in the lists and dicts of Keras 3 layers."""
    original = getattr(_compat.AutoTrackable, _compat.CHILDREN)

    @functools.wraps(original)
    def children(owner: Trackable, save_type: str = "checkpoint", **kwargs: object) -> object:
        found = original(owner, save_type, **kwargs)
        if save_type != "checkpoint" or not _is_from_keras_3(type(owner)):
            return found
        _visited_layers[id(owner)] = owner
        if trackable_ids:
            for name, accumulator in _Search(owner, found.values()).run():
                found[name] = accumulator
                _compat.restore_deferred(owner, name, accumulator)
        return found

    setattr(_compat.AutoTrackable, _compat.CHILDREN, children)


def restore_late_arrivals() -> None:
    """Restore the accumulators that were put into a layer's container after the restore, as by `build`."""
    for key, layer in _visited_layers.copy().items():
        if any(name.endswith("]") for name in _compat.deferred_names(layer)):
            _compat.children_of(layer)
        else:
            _visited_layers.pop(key, None)


def _is_from_keras_3(kind: type) -> bool:
    if not any(str(base.__module__).startswith("keras.") for base in kind.__mro__):
        return False
    return not sys.modules["keras"].__version__.startswith("2.")


class _Search:
    """One search of a layer's attributes. Its order decides the accumulators' names, and is part of the format."""

    def __init__(self, layer: Trackable, children: Iterable[Trackable]) -> None:
        self._layer = layer
        self._seen = {id(layer), *map(id, _tracked_in(children))}
        """The ids of the objects that need no search. TensorFlow visits the layer's children itself."""
        self._max_length = _MAX_LENGTH
        self._unnamed: list[object] = []
        """Values of non-string keys, which checkpoints leave out."""

    def run(self) -> Iterator[tuple[str, Trackable]]:
        """Yield the trackable accumulators that TensorFlow does not find, with their paths."""
        missing = trackable_ids - self._seen
        for attribute in _attributes(self._layer) if missing else ():
            for path, accumulator in self._search(*attribute):
                missing.discard(id(accumulator))
                if not missing:
                    self._max_length = _MAX_ALIAS_LENGTH + len(trackable_ids)
                yield path, accumulator
        # These come last, because a value that was seen here would get no name under a later attribute.
        self._max_length = _MAX_ALIAS_LENGTH + len(trackable_ids)
        for value in self._unnamed if missing else ():  # The list grows meanwhile.
            skipped_objects.get([]).extend(accumulator for _, accumulator in self._search("", value, False))

    def _search(self, path: str, value: object, is_hidden: bool) -> Iterator[tuple[str, Trackable]]:
        """Search a value. If `is_hidden`, it was assigned to an attribute without becoming a child."""
        if id(value) in self._seen or (is_hidden and _would_be_tracked(value)):
            return
        if id(value) in trackable_ids:
            yield path, value
            return
        if path.count("[") > _MAX_DEPTH:
            return
        self._seen.add(id(value))
        if is_container(content := as_builtin(value)):
            is_dict, is_tuple = issubclass(type(content), dict), issubclass(type(content), tuple)
            for index, (key, member) in enumerate(members_of(content, self._max_length)):
                # A number as a key may be the `id` of a variable, which differs between runs.
                if not is_dict or issubclass(type(key), str):
                    yield from self._search(f"{path}[{key}]", member, is_hidden and is_tuple)
                elif id(member) in trackable_ids or (index < _SAMPLES_PER_DICT and len(self._unnamed) < _MAX_SAMPLES):
                    self._unnamed.append(member)
        elif issubclass(type(value), _compat.AutoTrackable):
            for name, member, is_hidden in _attributes(value):
                yield from self._search(f"{path}[{name}]", member, is_hidden)


def _attributes(owner: Trackable) -> Iterator[tuple[str, object, bool]]:
    """Yield the names and values of the attributes that may hold accumulators, and whether they are no children."""
    children = _compat.assigned_children(owner)
    attributes = {name: value for name, value in members_of(vars(owner)) if isinstance(name, str)}
    for name in sorted(attributes):
        if name != "_layers" and not name.startswith("_self_"):  # This bookkeeping only repeats the other attributes.
            is_cached = isinstance(inspect.getattr_static(type(owner), name, None), functools.cached_property)
            yield name, attributes[name], name not in children and not is_cached


def _would_be_tracked(value: object) -> bool:
    """Return whether assigning a value makes it a child, unless the program opts out, as with `NoDependency`."""
    return type(value) in (list, dict, OrderedDict) or issubclass(type(value), Trackable)


def _tracked_in(children: Iterable[Trackable]) -> Iterator[Trackable]:
    """Yield the children, with each container replaced by the objects that TensorFlow tracks in it."""
    pending, seen = list(children), set()
    while pending:
        child = pending.pop()
        if not isinstance(child, dict | list | tuple):
            yield child
        elif id(child) not in seen:
            seen.add(id(child))
            pending += _compat.children_of(child).values()
