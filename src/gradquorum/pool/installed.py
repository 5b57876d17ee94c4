"""Distinguishes the user's own source files from those of Python and of installed packages.

A worker pool sends only the user's own modules to its workers. To recognize an installed file, we look for it in the
RECORD files, in which pip lists the files of each package.
"""

from __future__ import annotations

import contextlib
import csv
import functools
import sys
import sysconfig
import types
from pathlib import Path

_SITES = "/site-packages/", "/dist-packages/"
"""Everything in these folders counts as installed, even without a RECORD file, which Linux distributions omit."""
_LIBRARIES = f"{sysconfig.get_path('stdlib')}/", f"{Path(__file__).parents[1]}/"


@functools.cache
def is_user_source(file: str | None) -> bool:
    """Return whether a file is the user's own Python source: not part of Python, an installed package or gradquorum.

    The sources of an editable install are not listed in any RECORD file, so they count as the user's.
    """
    if file is None or not file.endswith(".py"):
        return False
    if file.startswith(_LIBRARIES) or any(site in file for site in _SITES):
        return False
    path = Path(file)
    return not any(path.relative_to(folder).as_posix() in _installed_in(folder) for folder in path.parents)


def is_users(definition: object) -> bool:
    """Return whether a function, class or module is from the user's own code, rather than from a library."""
    if isinstance(definition, types.FunctionType):
        space = definition.__globals__
    elif isinstance(definition, type):
        space = getattr(sys.modules.get(definition.__module__), "__dict__", {})
    else:
        space = vars(definition)
    return space.get("__name__") == "__main__" or is_user_source(space.get("__file__"))


@functools.cache
def _installed_in(folder: Path) -> frozenset[str]:
    """Return the relative paths of the files installed in `folder`, according to the RECORD files there."""
    files = set[str]()
    with contextlib.suppress(OSError):
        for metadata in folder.glob("*.dist-info"):
            with contextlib.suppress(OSError, UnicodeError, csv.Error):
                lines = (metadata / "RECORD").read_text("utf-8").splitlines()
                files.update(row[0] for row in csv.reader(lines) if row)
    return frozenset(files)
