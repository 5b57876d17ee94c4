"""Linux's setting for transparent huge pages. `gradquorum run` reads it, so this module imports nothing."""

from __future__ import annotations

_SETTING = "/sys/kernel/mm/transparent_hugepage/enabled"


def mode() -> str:
    """Return who gets huge pages: "always", "madvise" for those who ask, or "never", as on other systems."""
    try:
        with open(_SETTING, encoding="ascii") as file:
            return file.read().partition("[")[2].partition("]")[0]
    except OSError:
        return "never"
