"""Keeps a model saveable if it holds its accumulators in a container that TensorFlow cannot track.

TensorFlow refuses to save a dict that maps a non-string key to a trackable object, and a list in which such an object
was replaced or moved. Its own accumulators are not trackable, so programs do keep them in a dict by `variable.ref()`.
TensorFlow has no hook for this, so we wrap the method that raises.
"""

from __future__ import annotations

import functools
import logging
from contextvars import ContextVar

from gradquorum.tensorflow import _compat
from gradquorum.tensorflow._compat import Trackable
from gradquorum.tensorflow.eager.checkpoint import STATE_NAME
from gradquorum.tensorflow.eager.containers import as_builtin, members_of, trackables_in

skipped_objects: ContextVar[list[Trackable]] = ContextVar("skipped_objects")
"""The objects that the running traversal, if there is one, has skipped. It may still reach them by another path."""


def skip_untrackable_containers(kind: type) -> None:
    """Make checkpoints leave out the objects of `kind` in such a container, if its other objects can be saved."""
    for wrapper in _compat.WRAPPER_CLASSES:
        _patch(wrapper, kind)


def _patch(wrapper: type, kind: type) -> None:
    original = getattr(wrapper, _compat.CHILDREN)

    @functools.wraps(original)
    def children(container: Trackable, save_type: str = "checkpoint", **kwargs: object) -> object:
        try:
            return original(container, save_type, **kwargs)
        except ValueError:
            assigned = _compat.assigned_children(container)
            others = _other_children(container, kind)
            is_our_fault = any(isinstance(one, kind) for one in trackables_in([container, assigned]))
            if not is_our_fault or any(assigned.get(name) is not value for name, value in others.items()):
                raise
        if save_type == "checkpoint":
            skipped_objects.get([]).extend(trackables_in(container))
        return others

    setattr(wrapper, _compat.CHILDREN, children)


def _other_children(container: Trackable, kind: type) -> dict[object, object]:
    """Return the elements that hold trackable objects of another kind, by their names in a checkpoint."""
    return {
        key if isinstance(container, dict) else str(key): value
        for key, value in members_of(as_builtin(container))
        if not all(isinstance(one, kind) for one in trackables_in(value))
    }


def warn_of_omissions() -> None:
    """Make a checkpoint warn if it has skipped an accumulator, and stores it under no other name."""
    original = getattr(_compat.ObjectGraphView, _compat.TRAVERSAL)

    @functools.wraps(original)
    def traverse(view: object) -> object:
        skipped: list[Trackable] = []
        token = skipped_objects.set(skipped)
        try:
            nodes, paths = original(view)
        finally:
            skipped_objects.reset(token)
        stored = set(map(id, nodes))
        if any(id(one) not in stored and STATE_NAME in _compat.assigned_children(one) for one in skipped):
            _warn_once()
        return nodes, paths

    setattr(_compat.ObjectGraphView, _compat.TRAVERSAL, traverse)


@functools.cache
def _warn_once() -> None:
    logging.getLogger("gradquorum").warning(
        "Checkpoints leave out the accumulators that are only in a dict with non-string keys, or in a list whose "
        "elements were replaced or moved. After a restore within a round, their gradients are missing, and take_grad "
        "may wait forever. Keep them in a tuple on the model to store them, or create them with trackable=False"
    )
