"""Reports out-of-memory errors in one line, whatever their exception type and whichever thread raises them."""

from __future__ import annotations

import contextlib
import errno
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from typing import Any

from gradquorum.cli.output import print_error

REMEDY = "free some memory, raise the limits (ulimit -v, ulimit -u), or use fewer workers or smaller sizes"
_SYMPTOMS = (
    "can't start new thread",  # There is no memory for the thread's stack.
    "can't allocate",  # A lock cannot be allocated.
    "failed to map segment",  # An extension module cannot be loaded.
    "Cannot allocate memory",
    "std::bad_alloc",
)


def explain_out_of_memory(error: BaseException | None) -> str | None:
    """Return a one-line message with a remedy if the exception chain shows that memory ran out, or else None."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        original = getattr(error, "cause", None) or error  # Unwrap Ray's error, whose message contains a traceback.
        detail = str(original).strip().partition("\n")[0]
        if isinstance(error, MemoryError) and "ulimit -n" in detail:
            return detail  # We also raise `MemoryError` if file descriptors run out. That message names the remedy.
        if (
            isinstance(error, MemoryError)
            or (isinstance(error, OSError) and error.errno == errno.ENOMEM)
            or (isinstance(error, RuntimeError | ImportError) and any(words in detail for words in _SYMPTOMS))
        ):
            return f"out of memory{f' ({detail})' if detail else ''}; {REMEDY}"
        # A worker's death shows as `ChildProcessError`, or as Ray's `OutOfMemoryError`.
        if isinstance(error, ChildProcessError) or type(error).__name__ == "OutOfMemoryError":
            return f"a worker process died, perhaps out of memory; {REMEDY}"
        error = error.__cause__ or error.__context__
    return None


@contextlib.contextmanager
def on_thread_out_of_memory(handle: Callable[[BaseException], None]) -> Iterator[None]:
    """Call `handle` instead of printing a traceback when a thread dies from an out-of-memory error."""
    previous = threading.excepthook

    def hook(failure: threading.ExceptHookArgs) -> None:
        if failure.exc_value is not None and explain_out_of_memory(failure.exc_value):
            handle(failure.exc_value)
        else:
            previous(failure)

    threading.excepthook = hook
    try:
        yield
    finally:
        threading.excepthook = previous


@contextlib.contextmanager
def brief_memory_errors() -> Iterator[None]:
    """Shorten out-of-memory tracebacks from threads, finalizers and log records to one line."""
    make_record, previous_hook = logging.getLogRecordFactory(), sys.unraisablehook

    def say(error: BaseException | None) -> None:
        print_error(str(explain_out_of_memory(error)))

    def make_brief_record(*arguments: Any, **options: Any) -> logging.LogRecord:
        record = make_record(*arguments, **options)
        if record.exc_info and (line := explain_out_of_memory(record.exc_info[1])):
            record.msg, record.args, record.exc_info = f"{record.getMessage()}: {line}", None, None
        return record

    def unraisable_hook(failure: sys.UnraisableHookArgs) -> None:
        if explain_out_of_memory(failure.exc_value):
            say(failure.exc_value)
        else:
            previous_hook(failure)

    logging.setLogRecordFactory(make_brief_record)
    sys.unraisablehook = unraisable_hook
    try:
        with on_thread_out_of_memory(say):
            yield
    finally:
        logging.setLogRecordFactory(make_record)
        sys.unraisablehook = previous_hook
