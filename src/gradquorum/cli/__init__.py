"""The `gradquorum` command, with `gradquorum run`, `demo`, `bench`, `serve`, `top` and `doctor`.

Only this package imports click and rich (the `cli` extra). The library and `gradquorum run` work without them.
"""

from __future__ import annotations

import io
import sys
from collections.abc import Sequence

from gradquorum.cli.output import drop_output, print_error
from gradquorum.core.errors import UnsupportedSystemError
from gradquorum.core.system.files import is_broken_pipe
from gradquorum.launcher.command import run

__all__ = ["main"]

_INTERRUPTED = 130  # The shell convention for Ctrl-C is 128 + SIGINT.


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line, and return its exit status.

    Args:
        arguments: the arguments after the program's name; None for `sys.argv[1:]`.

    Returns:
        0 on success, 2 for invalid input, 130 after Ctrl-C, and 1 for other failures, such as a lack of memory.
            Each of these failures prints one line to standard error. A broken pipe, as with ``| head``, returns 1
            silently. Any other exception is a bug, and is raised. `gradquorum run` exits with its program's status.
    """
    words = list(sys.argv[1:] if arguments is None else arguments)
    if words[:1] == ["run"]:
        return run(words[1:])

    # This import comes late so that `gradquorum run` starts faster.
    from gradquorum.cli.memory import brief_memory_errors, explain_out_of_memory

    try:
        with brief_memory_errors():
            return _run(words)
    except KeyboardInterrupt:
        print_error("interrupted")
        return _INTERRUPTED
    except Exception as error:
        if is_broken_pipe(error):
            drop_output()
            return 1
        line = explain_out_of_memory(error)
        if line is None:
            raise
    # Printing needs memory. Leaving the `except` block has freed the traceback and the arrays that it held.
    print_error(line)
    return 1


def _run(words: list[str]) -> int:
    try:
        import click

        from gradquorum.cli.app import gradquorum
    except ModuleNotFoundError as error:
        package = (error.name or "").partition(".")[0]
        if package not in {"click", "rich"}:
            raise
        print_error(f"{package} is missing: pip install click rich (the 'cli' extra)")
        return 1
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")  # `demo --text` may print words that the terminal cannot encode.
    try:
        with gradquorum.make_context("gradquorum", words) as context:
            gradquorum.invoke(context)
    except click.exceptions.Exit as done:  # --help and --version
        return done.exit_code
    except click.ClickException as error:
        print_error(error.format_message())
        return error.exit_code
    except UnsupportedSystemError as error:
        print_error(str(error))
        return 1
    return 0
