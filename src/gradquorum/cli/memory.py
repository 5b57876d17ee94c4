"""Reporting a lack of memory in one line, in whichever form and thread it shows."""

from __future__ import annotations

import contextlib
import errno
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

CURE = "free some memory, raise the limits (ulimit -v, ulimit -u), or ask for fewer workers or smaller sizes"
_SYMPTOMS = (
    "can't start new thread",  # no room for its stack
    "can't allocate",  # a lock
    "failed to map segment",  # of an extension module
    "Cannot allocate memory",
    "std::bad_alloc",
)


def explain_shortage(error: BaseException | None) -> str | None:
    """Return a line with cause and cure if an error, or one that led to it, is a lack of memory; otherwise None."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        original = getattr(error, "cause", None) or error  # Ray's wrapper has a traceback in its message
        detail = str(original).strip().partition("\n")[0]
        if isinstance(error, MemoryError) and "ulimit -n" in detail:  # out of descriptors, which has its own cure
            return detail
        if (
            isinstance(error, MemoryError)
            or (isinstance(error, OSError) and error.errno == errno.ENOMEM)
            or (isinstance(error, RuntimeError | ImportError) and any(words in detail for words in _SYMPTOMS))
        ):
            return f"out of memory{f' ({detail})' if detail else ''}; {CURE}"
        if isinstance(error, ChildProcessError) or type(error).__name__ == "OutOfMemoryError":  # the latter is Ray's
            return f"a worker process died, perhaps out of memory; {CURE}"
        error = error.__cause__ or error.__context__
    return None


@contextlib.contextmanager
def on_thread_shortage(handle: Callable[[BaseException], None]) -> Iterator[None]:
    """Call `handle` instead of printing a traceback when a thread ends for lack of memory."""
    previous = threading.excepthook

    def hook(failure: threading.ExceptHookArgs) -> None:
        if failure.exc_value is not None and explain_shortage(failure.exc_value):
            handle(failure.exc_value)
        else:
            previous(failure)

    threading.excepthook = hook
    try:
        yield
    finally:
        threading.excepthook = previous


@contextlib.contextmanager
def brief_shortages() -> Iterator[None]:
    """Shorten the tracebacks of threads, finalizers and log records to one line, if they are about lack of memory."""
    make_record, previous_hook = logging.getLogRecordFactory(), sys.unraisablehook

    def say(error: BaseException | None) -> None:
        print(f"gradquorum: {explain_shortage(error)}", file=sys.stderr)

    def make_brief_record(*arguments: Any, **options: Any) -> logging.LogRecord:
        record = make_record(*arguments, **options)
        if record.exc_info and (line := explain_shortage(record.exc_info[1])):
            record.msg, record.args, record.exc_info = f"{record.getMessage()}: {line}", None, None
        return record

    def unraisable_hook(failure: sys.UnraisableHookArgs) -> None:
        if explain_shortage(failure.exc_value):
            say(failure.exc_value)
        else:
            previous_hook(failure)

    logging.setLogRecordFactory(make_brief_record)
    sys.unraisablehook = unraisable_hook
    try:
        with on_thread_shortage(say):
            yield
    finally:
        logging.setLogRecordFactory(make_record)
        sys.unraisablehook = previous_hook
