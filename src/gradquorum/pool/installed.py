"""Which files are the user's own, and which belong to Python or to an installed package."""

from __future__ import annotations

import contextlib
import csv
import functools
import sysconfig
from pathlib import Path

_SITES = "/site-packages/", "/dist-packages/"
"""All in these folders is installed, even without a record: Linux distributions leave that out."""
_LIBRARIES = f"{sysconfig.get_path('stdlib')}/", f"{Path(__file__).parents[1]}/"


@functools.cache
def is_users(file: str | None) -> bool:
    """Tell whether a file is Python source that belongs neither to Python, nor to an installed package, nor to us.

    The sources of an editable install are in no record, so they are the user's.
    """
    if file is None or not file.endswith(".py"):
        return False
    if file.startswith(_LIBRARIES) or any(site in file for site in _SITES):
        return False
    path = Path(file)
    return not any(path.relative_to(folder).as_posix() in _installed_in(folder) for folder in path.parents)


@functools.cache
def _installed_in(folder: Path) -> frozenset[str]:
    """Return the relative paths of the files that an installer has put into a folder, according to its records."""
    files = set[str]()
    with contextlib.suppress(OSError):
        for metadata in folder.glob("*.dist-info"):
            with contextlib.suppress(OSError, UnicodeError, csv.Error):
                lines = (metadata / "RECORD").read_text("utf-8").splitlines()
                files.update(row[0] for row in csv.reader(lines) if row)
    return frozenset(files)
