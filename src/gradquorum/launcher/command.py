"""The options of `gradquorum run`, and the environment that it sets up for the program."""

from __future__ import annotations

import os
import sys
import tempfile

from gradquorum.core.system import children, huge_pages
from gradquorum.launcher import notes, program

SUMMARY = "Run a PyTorch or Keras program with faster embedding tables."

_HELP = f"""\
Usage: gradquorum run [OPTIONS] SCRIPT [ARGUMENTS]...
       gradquorum run [OPTIONS] -m MODULE [ARGUMENTS]...
       gradquorum run [OPTIONS] COMMAND [ARGUMENTS]...

  {SUMMARY}

  The program needs no changes. COMMAND can be anything that starts Python,
  such as torchrun. All arguments after the program's name are passed to it.

Options:
  --keras     Also replace Keras's SGD, Adagrad, RMSprop, Adam and AdamW.
  --quiet     Omit the report at the end.
  --no-defer  Do not defer the update of any row. Use this for code that reads
              a table's memory without going through PyTorch.
  --help      Show this message and exit."""

_TORCH_VARIABLE = "THP_MEM_ALLOC_ENABLE"
_TUNABLES_VARIABLE = "GLIBC_TUNABLES"
_HUGE_PAGES_TUNABLE = "glibc.malloc.hugetlb"
_STARTUP_FOLDER = os.path.join(os.path.dirname(os.path.abspath(__file__)), "startup")
"""Holds a `sitecustomize.py`, which Python imports at startup if this folder is on `PYTHONPATH`."""


def run(words: list[str]) -> int:
    """Run the program given by the arguments after `run`, and return its exit status.

    If the program replaces this process through `exec`, this function does not return.
    """
    options, words = [], list(words)
    while words and words[0] in ("--keras", "--quiet", "--no-defer"):
        options.append(words.pop(0))
    if words and words[0] in ("--help", "-h"):
        print(_HELP)
        return 0
    if words and words[0] == "--":
        del words[0]
    try:
        return children.propagate_exit(_launch(program.find(words), options))
    except program.LaunchError as error:
        print(f"gradquorum run: {error}", file=sys.stderr)
        return error.status


def _launch(command: list[str], options: list[str]) -> int:
    """Start the program. If it runs as a child process, wait for it.

    The program normally prints a report of what was sped up. If the child process exits successfully but has printed no
    report, print the likely reason.
    """
    notes_path = _create_notes()
    environment = _environment(options, notes_path)
    has_huge_pages = notes.TORCH_HUGE_PAGES in environment[notes.OPTIONS_VARIABLE].split()
    status = None
    try:
        status = program.start(command, environment)
        return status
    finally:
        notes.conclude(notes_path, quiet="--quiet" in options or status != 0, huge_pages=has_huge_pages)


def _create_notes() -> str:
    """Create the *notes*, an empty file in which the program's processes record whether gradquorum took effect.

    Return the file's path, or an empty string if no file can be created.
    """
    try:
        descriptor, path = tempfile.mkstemp(prefix="gradquorum-run-")
    except OSError:
        return ""
    os.close(descriptor)
    return path


def _environment(options: list[str], notes_path: str) -> dict[str, str]:
    """Return the environment variables that enable gradquorum in each Python process of the program."""
    page_variables, page_options = _huge_pages()
    environment = {
        **os.environ,
        **page_variables,
        "PYTHONPATH": os.pathsep.join(filter(None, [_STARTUP_FOLDER, os.environ.get("PYTHONPATH")])),
        notes.OPTIONS_VARIABLE: " ".join(["on", *options, *page_options]),
        notes.PATH_VARIABLE: notes_path,
        notes.PROCESS_VARIABLE: str(os.getpid()),
    }
    if _has_replaced_c_locale():
        del environment["LC_CTYPE"]
    return environment


def _huge_pages() -> tuple[dict[str, str], list[str]]:
    """Return the variables that request huge pages, and the options that say which frameworks then get them.

    PyTorch's own switch also aligns tensors to pages. glibc's `malloc` then fails to reuse freed tensors, and Linux
    must zero new huge pages in every step, which can make a program five times slower. So that switch is only for
    other allocators, which ignore glibc's tunable.
    """
    tunables = os.environ.get(_TUNABLES_VARIABLE, "")
    if _TORCH_VARIABLE in os.environ or _HUGE_PAGES_TUNABLE in tunables or huge_pages.mode() != "madvise":
        return {}, []
    for_torch = [notes.TORCH_HUGE_PAGES] if huge_pages.torch_uses_malloc() else []
    if huge_pages.is_malloc_replaced():
        return {_TORCH_VARIABLE: "1"}, for_torch
    # The tunable would also give huge pages to NumPy.
    if os.environ.get("NUMPY_MADVISE_HUGEPAGE") == "0" or not huge_pages.is_supported_by_malloc():
        return {}, []
    tunables = ":".join(filter(None, [tunables, f"{_HUGE_PAGES_TUNABLE}=1"]))
    return {_TUNABLES_VARIABLE: tunables}, [*for_torch, notes.KERAS_HUGE_PAGES]


def _has_replaced_c_locale() -> bool:
    """Return whether this interpreter has set `LC_CTYPE` itself, as Python does in the C locale (PEP 538).

    The program must not inherit that variable. Otherwise the program's Python would not see the C locale, and so would
    not enable UTF-8 mode.
    """
    chose_utf8 = sys.flags.utf8_mode == 1 and "PYTHONUTF8" not in os.environ and sys.version_info < (3, 15)
    return chose_utf8 and "LC_ALL" not in os.environ and os.environ.get("LC_CTYPE") in ("C.UTF-8", "C.utf8", "UTF-8")
