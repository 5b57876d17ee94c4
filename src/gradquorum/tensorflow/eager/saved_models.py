"""Hides accumulators from a SavedModel, because loading would put placeholders into the attributes that held them.

TensorFlow has no hook for this, so we wrap the method that lists an object's children.
"""

from __future__ import annotations

import functools

from gradquorum.tensorflow import _compat
from gradquorum.tensorflow.eager.containers import trackables_in


def hide_from_saved_models(kind: type) -> None:
    """Make SavedModels leave out the accumulators, which are of `kind`."""
    original = getattr(_compat.ObjectGraphView, _compat.LIST_CHILDREN)

    def is_hidden(child: object) -> bool:
        if isinstance(child, tuple):  # TensorFlow tracks a tuple only for the sake of its elements.
            return {isinstance(one, kind) for one in trackables_in(child)} == {True}
        return isinstance(child, kind)

    @functools.wraps(original)
    def list_children(view: object, obj: object, save_type: str = "checkpoint", **kwargs: object) -> object:
        children = original(view, obj, save_type, **kwargs)
        if save_type == "checkpoint":
            return children
        return [child for child in children if not (isinstance(obj, kind) or is_hidden(child.ref))]

    setattr(_compat.ObjectGraphView, _compat.LIST_CHILDREN, list_children)
