"""Reads the lists, tuples and dicts that a model holds, without running any of the program's code.

A model may hold anything: a dead proxy, a dict whose keys are attributes, or millions of numbers. So this module looks
only at real types, calls only the built-in classes' methods, and skips data without a Python loop.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Iterable, Iterator
from itertools import compress, repeat
from typing import Any

from gradquorum.tensorflow._compat import Trackable

_CONTAINERS = dict, list, tuple
_SEARCHED = *_CONTAINERS, Trackable


def as_builtin(value: object) -> object:
    """Return the content of one of TensorFlow's wrappers of containers. Return any other value unchanged."""
    kind = type(value)
    if not issubclass(kind, Trackable) or not str(kind.__module__).startswith("tensorflow."):
        return value
    if isinstance(value, dict):
        return dict(value.items())
    if isinstance(value, list | tuple):
        return list(value[:])
    return value


def is_container(value: object) -> bool:
    """Return whether a result of `as_builtin` is a list, tuple or dict."""
    return issubclass(type(value), _CONTAINERS)


def members_of(container: Any, max_length: float = math.inf) -> Iterable[tuple[object, object]]:
    """Return the members of a list, tuple or dict that may be or hold trackable objects, with their indices or keys.

    Return none if the container has more than `max_length` elements.
    """
    base: Any = next(base for base in _CONTAINERS if issubclass(type(container), base))
    if base.__len__(container) > max_length:
        return ()
    values = list(base.values(container) if base is dict else base.__iter__(container))
    # The garbage collector tracks neither numbers, strings and arrays, nor most tuples of those.
    kinds = map(type, filter(gc.is_tracked, values))
    if not any(map(issubclass, kinds, repeat(_SEARCHED))):
        return ()
    keys = list(base.keys(container)) if base is dict else range(len(values))
    members = compress(zip(keys, values, strict=False), map(issubclass, map(type, values), repeat(_SEARCHED)))
    return ((key, member) for key, member in members if not _is_list_of_data(member, max_length))


def _is_list_of_data(value: Any, max_length: float) -> bool:
    """Rule out the most common kind of member quickly, since a model may have thousands."""
    if not issubclass(type(value), list) or issubclass(type(value), Trackable):
        return False
    return list.__len__(value) > max_length or not any(map(gc.is_tracked, list.__iter__(value)))


def trackables_in(value: object) -> Iterator[Trackable]:
    """Yield the trackable objects in nested containers, or the value itself if it is one."""
    pending, seen = [value], set()
    while pending:
        value = pending.pop()
        if id(value) in seen:
            continue
        seen.add(id(value))
        if is_container(content := as_builtin(value)):
            pending += [member for _, member in members_of(content)]
        elif issubclass(type(value), Trackable):
            yield value
