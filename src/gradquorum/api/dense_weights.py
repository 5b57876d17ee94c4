"""The weight of each result of a dense take. The result is a plain array, which has no place for it."""

import weakref
from types import MethodType

_weights: dict[int, tuple[object, float]] = {}
"""By the `id` of a result, the weak reference that removes this entry, and the weight."""


def set_weight(result: object, weight: float) -> None:
    """Remember a result's weight for as long as the result exists."""
    key = id(result)
    _weights[key] = weakref.ref(result, MethodType(_weights.pop, key)), weight  # A `partial` is slower to create.


def get_weight(gradient: object) -> float:
    """Return the weight of a dense take's result, or 1 for any other gradient."""
    return _weights.get(id(gradient), (None, 1.0))[1]
