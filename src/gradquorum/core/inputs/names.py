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
    """Rename the keys of `given` to the keys of `known` that differ only by wrappers. Other keys stay unchanged."""
    if given.keys() <= known.keys() or not all(isinstance(name, str) for name in (*given, *known)):
        return given
    return dict(zip(_matches(tuple(given), tuple(known)), given.values(), strict=True))


@functools.lru_cache(maxsize=32)
def _matches(given: tuple[str, ...], known: tuple[str, ...]) -> tuple[str, ...]:
    """Return the known name for each given name. Strip the fewest wrappers that make the most names match."""
    candidates = [given]
    for theirs in _unwrapped(known):
        by_path = dict(zip(theirs, known, strict=True))
        if len(by_path) == len(known):
            candidates += [tuple(map(by_path.get, ours, given)) for ours in _unwrapped(given)]
    unambiguous = (names for names in candidates if len(set(names)) == len(given))
    return max(unambiguous, key=lambda names: len(set(names).intersection(known)))


def _unwrapped(names: tuple[str, ...]) -> list[list[tuple[str, ...]]]:
    """Split each name at its dots into a path, without the components in `_ANYWHERE`.

    Item `i` of the result lists all paths with `i` leading wrappers removed.
    """
    levels = [[tuple(part for part in name.split(".") if part not in _ANYWHERE) for name in names]]
    while len(heads := {path[:1] for path in levels[-1]}) == 1 and _LEADING.intersection(*heads):
        levels.append([path[1:] for path in levels[-1]])
    return levels
