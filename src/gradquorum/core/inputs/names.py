"""Matching of parameter names across PyTorch's wrappers, such as `torch.compile` and `DistributedDataParallel`."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

_ANYWHERE = frozenset(
    {"_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module", "_forward_module", "_original_module"}
)
"""Name components that only wrappers add. They can be anywhere in a name, because a single layer can be wrapped."""
_LEADING = frozenset({"module", "_module"})
"""Name components that wrappers add, but models may use too. We strip one only if every name starts with it."""


def renamed(given: Mapping[Any, Any], known: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Rename each key of `given` to its match in `known`, if any. Two keys match if they differ only by wrappers."""
    if given.keys() <= known.keys() or not all(isinstance(name, str) for name in (*given, *known)):
        return given
    return dict(zip(_matches(tuple(given), tuple(known)), given.values(), strict=True))


@functools.lru_cache(maxsize=32)
def _matches(given: tuple[str, ...], known: tuple[str, ...]) -> tuple[str, ...]:
    """Return the known name for each given name.

    Try stripping different numbers of wrappers, and keep the attempt that matches the most names. On a tie, prefer
    stripping fewer wrappers.
    """
    candidates = [given]
    for theirs in _unwrapped(known):
        by_path = dict(zip(theirs, known, strict=True))
        if len(by_path) == len(known):
            candidates += [tuple(map(by_path.get, ours, given)) for ours in _unwrapped(given)]
    unambiguous = (names for names in candidates if len(set(names)) == len(given))
    return max(unambiguous, key=lambda names: len(set(names).intersection(known)))


def _unwrapped(names: tuple[str, ...]) -> list[list[tuple[str, ...]]]:
    """Return the names as paths, once for each number of leading wrappers that can be stripped.

    A path is a name split at its dots, without the components in `_ANYWHERE`. In item `i` of the result, each path
    also lacks its first `i` components, which are in `_LEADING`.
    """
    levels = [[tuple(part for part in name.split(".") if part not in _ANYWHERE) for name in names]]
    while len(heads := {path[:1] for path in levels[-1]}) == 1 and _LEADING.intersection(*heads):
        levels.append([path[1:] for path in levels[-1]])
    return levels
