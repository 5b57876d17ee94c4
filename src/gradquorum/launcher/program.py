"""Finds the program that the user has named, and starts it.

If the program runs on the same Python interpreter as `gradquorum run`, this process becomes the program through `exec`.
The program then keeps the process id and receives signals directly.

Any other program, and every program on Windows, is started as a child process, and this process waits for it. This
process can then tell the user if gradquorum never took effect in the program.
"""

from __future__ import annotations

import os
import re
import shutil
import sys

from gradquorum.core.system import children
from gradquorum.core.system.support import is_windows
from gradquorum.core.values.text import printable

# These exit statuses match those of Python and of the shells.
_BAD_USAGE = 2
_CANNOT_START = 126
_NOT_FOUND = 127

_HARMLESS_OPTIONS = re.compile(r"-[bBdiOPqRsuvx]*(?:(?P<name>[WXcm]|-check-hash-based-pycs)(?P<value>.*))?", re.DOTALL)
"""Matches one argument that holds only harmless interpreter options, such as ``-uB``. The last option may take a value.

An option is harmless if Python still imports our `sitecustomize` module, which enables gradquorum in the program.
Options that run no program, such as ``-V``, do not match.
"""


class LaunchError(Exception):
    """The program cannot be started. `status` is the command's exit status."""

    def __init__(self, message: str, status: int = _BAD_USAGE) -> None:
        super().__init__(message)
        self.status = status


def find(words: list[str]) -> list[str]:
    """Return the command line for a script, a module or a command with its arguments."""
    if words in ([], ["-m"], ["-c"]):
        raise LaunchError("expected a script, -m and a module, or a command, as in: gradquorum run train.py")
    name, *arguments = words
    if name.startswith(("-m", "-c")):
        return [sys.executable, *words]
    if name.startswith("-"):
        raise LaunchError(
            f"expected --keras, --quiet, --no-defer or a program, got {name!r}; "
            "to pass options to Python, use: gradquorum run python -u train.py"
        )
    is_script = name.endswith((".py", ".pyc", ".pyw", ".pyz"))
    if is_script and os.path.exists(name):
        return [sys.executable, *words]
    if path := shutil.which(name):
        return [path, *arguments]
    if is_script:
        raise LaunchError(f"there is no script {os.path.abspath(name)!r}")
    if not os.path.exists(name):
        raise LaunchError(f"{name!r} is neither a file nor a command on the PATH", _NOT_FOUND)
    if name.endswith(".ipynb"):
        raise LaunchError(f"{name!r} is a notebook; try: gradquorum run jupyter execute {printable(name)}")
    interpreter = _interpreter_of(name)
    if name.endswith(".sh") or (interpreter and "python" not in interpreter):
        command = f"{printable(interpreter or 'sh')} {printable(name)}"
        raise LaunchError(f"{name!r} is not a Python script; try: gradquorum run {command}")
    if os.path.isdir(name) and not os.path.exists(os.path.join(name, "__main__.py")):
        raise LaunchError(f"{name!r} is a folder without a __main__.py; pass the path of a script instead")
    return [sys.executable, *words]


def start(command: list[str], environment: dict[str, str]) -> int:
    """Exec the program, or wait for it and return its exit status, which is negative if a signal killed it."""
    try:
        if not is_windows() and _starts_our_python(command):
            os.execve(command[0], command, environment)
        return children.wait_for(command, environment)
    except OSError as error:
        message = f"cannot start {command[0]!r}: {error.strerror}; if it is a script, check its #! line"
        raise LaunchError(message, _CANNOT_START) from error


def _starts_our_python(command: list[str]) -> bool:
    """Return whether the command runs this Python interpreter, with only the options in `_HARMLESS_OPTIONS`."""
    path, *arguments = command
    if not _is_our_python(path) and (interpreter := _interpreter_of(path)):  # Our Python may itself be a script.
        path, *arguments = *interpreter.split(maxsplit=1), path
    return _is_our_python(path) and _has_only_harmless_options(arguments)


def _has_only_harmless_options(arguments: list[str]) -> bool:
    """Return whether all of the interpreter's own options match `_HARMLESS_OPTIONS`.

    The interpreter's options end at the script's name, or with the value of -c or -m.
    """
    words = iter(arguments)
    for word in words:
        if word in ("-", "--") or not word.startswith("-"):
            break
        options = _HARMLESS_OPTIONS.fullmatch(word)
        if options is None:
            return False
        if options["name"] and not options["value"] and next(words, None) is None:
            return False
        if options["name"] in ("c", "m"):
            break
    return True


def _is_our_python(path: str) -> bool:
    # Also compare the folders, because the interpreters of different virtual environments link to the same file.
    is_beside = os.path.dirname(os.path.abspath(path)) == os.path.dirname(sys.executable)
    return is_beside and os.path.realpath(path) == os.path.realpath(sys.executable)


def _interpreter_of(path: str) -> str:
    """Return what follows the #! of a script, or an empty string."""
    if not os.path.isfile(path) or not os.access(path, os.R_OK):  # Reading from a pipe would consume its content.
        return ""
    with open(path, "rb") as file:
        if file.read(2) != b"#!":
            return ""
        return file.readline().decode(errors="replace").strip()
