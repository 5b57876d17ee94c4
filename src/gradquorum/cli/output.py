"""The output of the commands."""

from __future__ import annotations

import os
import re
import sys

_UNSAFE = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Control characters, line separators, overrides of the writing direction, and the undecodable bytes of a path."""


def escaped(line: str) -> str:
    """Escape the characters that a terminal would obey instead of showing them. All other text stays as it is."""
    return _UNSAFE.sub(lambda found: ascii(found[0])[1:-1], line)


def escaped_lines(text: str) -> str:
    """Escape as `escaped` does, but keep the line breaks."""
    return "\n".join(map(escaped, text.split("\n")))


def print_error(line: str) -> None:
    """Print one line to standard error."""
    print(f"gradquorum: {escaped(line)}", file=sys.stderr)


def drop_output() -> None:
    """Redirect a broken standard output to the null device, so that the flush at exit does not fail."""
    with open(os.devnull, "w") as nowhere:
        os.dup2(nowhere.fileno(), sys.stdout.fileno())
