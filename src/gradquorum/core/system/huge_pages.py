"""Linux's setting for transparent huge pages.

`gradquorum run` reads the setting before it starts the program. This module imports nothing, to keep that start fast.
"""

from __future__ import annotations

_SETTING = "/sys/kernel/mm/transparent_hugepage/enabled"


def mode() -> str:
    """Return the mode: "always", "madvise" (only on request) or "never". Outside Linux, return "never"."""
    try:
        with open(_SETTING, encoding="ascii") as file:
            return file.read().partition("[")[2].partition("]")[0]
    except OSError:
        return "never"
