"""Keeps a model saveable if it holds its accumulators in a container that TensorFlow cannot track.

TensorFlow refuses to save a dict that maps a non-string key to a trackable object, and a list in which such an object
was replaced or moved. Its own accumulators are not trackable, so programs do keep them in a dict by `variable.ref()`.
TensorFlow has no hook for this, so we wrap the method that raises.
"""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterable, Iterator, Mapping

from tensorflow.python.trackable import data_structures
from tensorflow.python.trackable.base import Trackable

_logger = logging.getLogger("gradquorum")


def skip_untrackable_containers(kind: type) -> None:
    """Make checkpoints leave out the objects of `kind` in such a container, if its other objects can be saved."""
    for wrapper in data_structures.ListWrapper, type(data_structures.wrap_or_unwrap({})):
        _patch(wrapper, kind)


def _patch(wrapper: type[Trackable], kind: type) -> None:
    original = wrapper._trackable_children  # noqa: SLF001

    @functools.wraps(original)
    def children(container: Trackable, *args: object, **kwargs: object) -> object:
        try:
            return original(container, *args, **kwargs)
        except ValueError:
            # The base class still lists the objects that were removed from the container.
            tracked = Trackable._trackable_children(container)  # noqa: SLF001
            others = _other_children(container, kind)
            is_our_fault = any(isinstance(one, kind) for one in _trackables_in([container, tracked]))
            if not is_our_fault or any(tracked.get(name) is not value for name, value in others.items()):
                raise
        _warn_once()
        return others

    wrapper._trackable_children = children  # noqa: SLF001


def _other_children(container: Trackable, kind: type) -> dict[object, object]:
    """Return the elements that hold trackable objects of another kind, by their names in a checkpoint."""
    if not isinstance(container, Mapping):
        container = {str(index): value for index, value in enumerate(container)}
    return {
        name: value
        for name, value in container.items()
        if not all(isinstance(one, kind) for one in _trackables_in([value]))
    }


def _trackables_in(values: Iterable[object]) -> Iterator[Trackable]:
    for value in values:
        if isinstance(value, Mapping):
            yield from _trackables_in(value.values())
        elif isinstance(value, list | tuple):
            yield from _trackables_in(value)
        elif isinstance(value, Trackable):
            yield value


@functools.cache
def _warn_once() -> None:
    _logger.warning(
        "Checkpoints leave out the accumulators in a dict with non-string keys, or in a list whose elements were "
        "replaced or moved; keep them in a tuple to store their gradients"
    )
