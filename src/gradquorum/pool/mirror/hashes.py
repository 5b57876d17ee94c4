"""Rejects the hash of a string in a worker, where it would differ from the chief's."""

from __future__ import annotations

import sys
import traceback

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.pool.mirror.reach import Reach
from gradquorum.pool.variables import names_in


def forbid_string_hashes(reach: Reach) -> None:
    """Shadow `hash` in the modules that call it. A `__hash__` method does not count, because its result stays here."""
    for function in reach.functions.values():
        if function.__name__ != "__hash__" and "hash" in names_in(function.__code__).globals:
            function.__globals__.setdefault("hash", _checked_hash)


def _checked_hash(value: object, /) -> int:
    if _has_string(value) and not _is_for_a_container():
        raise InvalidArgumentError(
            f"hash({value!r:.40}): a worker would get another number than your process, because Python salts the "
            "hashes of strings. For ids, use gradquorum.string_ids, or start Python with PYTHONHASHSEED=0. As the "
            "key of a cache, use the string or the tuple itself"
        )
    return hash(value)


def _is_for_a_container() -> bool:
    """Return whether a `__hash__` method is running, and not because the program has called `hash`."""
    names = [frame.f_code.co_name for frame, _ in traceback.walk_stack(sys._getframe())]  # noqa: TID251
    return next(name for name in reversed(names) if name in ("__hash__", _checked_hash.__name__)) == "__hash__"


def _has_string(value: object) -> bool:
    if isinstance(value, tuple | frozenset):
        return any(map(_has_string, value))
    return isinstance(value, str | bytes)
