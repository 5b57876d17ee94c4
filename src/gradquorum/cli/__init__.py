"""The `gradquorum` command, with `gradquorum run`, `demo`, `bench`, `serve`, `top` and `doctor`.

Only this package imports click and rich (extra `cli`); the library and `run` do without them.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Sequence

from gradquorum.cli.output import drop_output
from gradquorum.core.errors import UnsupportedSystemError
from gradquorum.core.system.files import is_broken_pipe
from gradquorum.launcher.command import run

__all__ = ["main"]

_INTERRUPTED = 130  # the shells' convention for Ctrl-C: 128 + SIGINT


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line and return its exit status.

    Args:
        arguments: the words after the program's name; None uses those of this process.

    Returns:
        0 on success, 2 for invalid input, 130 after Ctrl-C, 1 if memory runs out or click or rich is not installed.
        Each failure prints one line to standard error, but for an output that nobody reads to its end, as in
        ``| head``: 1, in silence. Any other exception is a bug, and is raised. `run` ends as its program does.
    """
    words = list(sys.argv[1:] if arguments is None else arguments)
    if words[:1] == ["run"]:
        return run(words[1:])

    from gradquorum.cli.memory import brief_shortages, explain_shortage  # It would delay `run`.

    try:
        with brief_shortages():
            return _run(words)
    except KeyboardInterrupt:
        print("gradquorum: interrupted", file=sys.stderr)
        return _INTERRUPTED
    except Exception as error:
        if is_broken_pipe(error):
            drop_output()
            return 1
        line = explain_shortage(error)
        if line is None:
            raise
    print(f"gradquorum: {line}", file=sys.stderr)  # here, where the traceback has let go of its arrays
    return 1


def _run(words: list[str]) -> int:
    try:
        import click

        from gradquorum.cli.app import gradquorum
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package not in {"click", "rich"}:
            raise
        print(f"gradquorum: {package} is missing: pip install click rich (the extra cli)", file=sys.stderr)
        return 1
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # a text's words may be foreign to this terminal
    try:
        with gradquorum.make_context("gradquorum", words) as context:
            gradquorum.invoke(context)
    except click.exceptions.Exit as done:  # --help and --version
        return done.exit_code
    except click.ClickException as error:
        print(f"gradquorum: {error.format_message()}", file=sys.stderr)
        return error.exit_code
    except UnsupportedSystemError as error:
        print(f"gradquorum: {error}", file=sys.stderr)
        return 1
    return 0
