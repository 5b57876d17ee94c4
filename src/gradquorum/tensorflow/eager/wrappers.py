"""Keeps a model saveable if it holds its accumulators in a container that TensorFlow cannot track.

TensorFlow refuses to save a dict that maps a non-string key to a trackable object, and a list in which such an object
was replaced or moved. Its own accumulators are not trackable, so programs do keep them in a dict by `variable.ref()`.
TensorFlow has no hook for this, so we wrap the method that raises.
"""

from __future__ import annotations

import functools
import logging

from gradquorum.tensorflow import _compat
from gradquorum.tensorflow._compat import Trackable
from gradquorum.tensorflow.eager.checkpoint import STATE_NAME
from gradquorum.tensorflow.eager.containers import as_builtin, members_of, trackables_in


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
        kept = set(map(id, trackables_in(others)))
        left_out = (one for one in trackables_in(container) if id(one) not in kept)
        if save_type == "checkpoint" and any(STATE_NAME in _compat.assigned_children(one) for one in left_out):
            _warn_once()
        return others

    setattr(wrapper, _compat.CHILDREN, children)


def _other_children(container: Trackable, kind: type) -> dict[object, object]:
    """Return the elements that hold trackable objects of another kind, by their names in a checkpoint."""
    return {
        key if isinstance(container, dict) else str(key): value
        for key, value in members_of(as_builtin(container))
        if not all(isinstance(one, kind) for one in trackables_in(value))
    }


@functools.cache
def _warn_once() -> None:
    logging.getLogger("gradquorum").warning(
        "Checkpoints leave out the accumulators that are only in a dict with non-string keys, or in a list whose "
        "elements were replaced or moved. After a restore within a round, their gradients are missing, and take_grad "
        "may wait forever. Keep them in a tuple on the model to store them, or create them with trackable=False"
    )
