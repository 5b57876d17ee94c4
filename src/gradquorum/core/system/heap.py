"""A scan of Python's heap. It takes about 0.1 s."""

from __future__ import annotations

import gc
import itertools
from typing import TypeVar, cast

T = TypeVar("T")


def live_instances(kind: type[T]) -> list[T]:
    """Return all live instances of a class in this process."""
    objects: list[object] = []
    fill = map(objects.extend, map(gc.get_objects, [None]))
    pick = itertools.compress(objects, map(kind.__subclasscheck__, map(type, objects)))
    # `gc.get_objects` also returns the list `objects`, which then contains itself. Clear the list, or that cycle would
    # keep all objects alive until a garbage collection.
    empty = map(list.clear, [objects])
    # No other thread may run while `objects` is full. The list may refer to a tuple that another thread is still
    # building, and CPython cannot resize a tuple that has a second reference. These lazy iterators run entirely in C,
    # so they keep the GIL.
    found = list(itertools.chain(fill, pick, empty))
    return [cast(T, one) for one in found if one is not None]
