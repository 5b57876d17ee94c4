"""Reads the text file that the demo trains on."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

from gradquorum.cli.demo.corpus import TextError

MAX_CHARACTERS = 2**22  # The demo trains on this much in about a minute. The limit also stops endless input.

_ADVICE = (
    "If it is in another encoding, name that, as in --encoding cp1252, utf-16, or utf-16-le without a byte order mark. "
    "If it is compressed or a document, unpack it or save it as plain text"
)


class Text(NamedTuple):
    """The content of a text file, and whether it was truncated."""

    content: str
    is_truncated: bool


def read_text(path: Path, encoding: str) -> Text:
    """Return the first `MAX_CHARACTERS` of a text file, which may be a pipe.

    Raises:
        TextError: the file is missing, unreadable, empty, or not text in this encoding.
    """
    try:
        with path.open(encoding=encoding) as file:
            content = file.read(MAX_CHARACTERS + 1)
    except OSError as error:
        # For a directory, Windows reports a misleading permission error.
        reason = "Is a directory" if os.path.isdir(path) else error.strerror
        raise TextError(f"cannot read {path}: {reason}") from None
    except UnicodeError as error:
        raise TextError(f"{path} is not {encoding} text: {_describe(error)}. {_ADVICE}") from None
    if "\0" in content:  # Binary files and UTF-16 can decode without an error.
        raise TextError(f"{path} is not {encoding} text: it has NUL characters. {_ADVICE}")
    if not content.strip():
        raise TextError(f"{path} is empty")
    return Text(content[:MAX_CHARACTERS], len(content) > MAX_CHARACTERS)


def _describe(error: UnicodeError) -> str:
    """Quote the invalid bytes in their context. The error's own position counts from a buffer, not from the file."""
    if not isinstance(error, UnicodeDecodeError):
        return str(error)
    return f"{error.reason} at the end of {error.object[: error.end][-30:]!r}"
