"""Changes how `multiprocessing` pickles our classes. Other pickles do not change."""

import io
from collections.abc import Callable
from typing import Any, TypeVar

T = TypeVar("T")


def register_reducer(kind: type[T], reduce: Callable[[T], tuple[Any, ...]]) -> None:
    """Make `multiprocessing` pickle a class with `reduce`.

    A user's subclass or reducer is left alone, because `reduce` would drop whatever it adds.
    """
    from multiprocessing.reduction import ForkingPickler

    if kind.__module__.startswith("gradquorum.") and kind not in ForkingPickler(io.BytesIO()).dispatch_table:
        ForkingPickler.register(kind, reduce)
