"""Checks whether this operating system supports a feature.

Call a `require_*` function before changing any state, so that an unsupported call has no side effects.
"""

from __future__ import annotations

import sys

from gradquorum.core.errors import UnsupportedSystemError


def is_linux() -> bool:
    """Return whether this is Linux, which supports all features."""
    return sys.platform == "linux"


def is_windows() -> bool:
    """Return whether this is Windows, which has no fork and few signals."""
    return sys.platform == "win32"


def require_processes(where: str, instead: str) -> None:
    """Raise unless processes can share memory here. `where` names the call, and `instead` names an alternative."""
    if not is_linux():
        raise _needs_linux(f"{where}: several processes need", instead)


def require_keyed_tables() -> None:
    """Raise unless this system supports keyed tables, whose memory must grow in place."""
    if not is_linux():
        raise _needs_linux("keyed tables need", "use a table with a fixed number of rows")


def require_ray() -> None:
    """Raise on Windows. macOS is allowed, because our Ray code uses nothing that macOS lacks."""
    if is_windows():
        raise _needs_linux("gradquorum's Ray features need", "use threads and the local target")


def how_to_compile() -> str:
    """Return the instructions for building our C++ extension on this system."""
    again = "run this in gradquorum's source folder: pip install --force-reinstall --no-deps --no-cache-dir ."
    if is_windows():
        return f"install MinGW-w64's g++ (MSVC cannot build it), put it on the PATH, set CXX=g++, and {again}"
    if sys.platform == "darwin":
        return f"install a C++ compiler with xcode-select --install, and {again}"
    return f"install g++ or clang++, and {again}"


def _needs_linux(subject: str, instead: str) -> UnsupportedSystemError:
    linux = "WSL" if is_windows() else "a Linux container"
    return UnsupportedSystemError(f"{subject} Linux, and this is {sys.platform}; {instead}, or run under {linux}")
