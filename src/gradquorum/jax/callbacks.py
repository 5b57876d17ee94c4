"""Ordered host callbacks, and the recovery from one that has met a closed accumulator or a reused state.

JAX orders a thread's callbacks by passing a token from each to the next. If an asynchronous callback raises, the token
keeps the error, and all later callbacks of that thread fail with it.
"""

from __future__ import annotations

import contextlib
import pkgutil
import threading
from collections.abc import Callable
from typing import TypeVar, cast

import jax
from jax.experimental import io_callback

from gradquorum.core.errors import CancelledError, ClosedError

T = TypeVar("T")

CLOSE_ERRORS = ClosedError, CancelledError
_TOKENS = "jax._src.dispatch:runtime_tokens"
"""JAX has no public way to replace a thread's tokens."""

_threads_with_close: set[int] = set()
"""The threads that have traced a callback which then met a closed accumulator."""


def call_in_order(function: Callable[..., T], results: object, *arguments: object) -> T:
    """Call `function` through an ordered `io_callback`. `results` has the shapes and dtypes of what it returns."""
    thread = threading.get_ident()
    if thread in _threads_with_close:
        _threads_with_close.discard(thread)
        await_callbacks()

    def call(*values: object) -> T:
        try:
            return function(*values)
        except CLOSE_ERRORS as error:
            _threads_with_close.add(thread)
            raise type(error)(
                f"{error}. If compiled functions repeat this error for other accumulators, call jax.clear_caches()"
            ) from error

    return cast(T, io_callback(call, results, *arguments, ordered=True))


def await_callbacks() -> None:
    """Wait for the callbacks that this thread has dispatched. JAX logs their errors, and their results raise them."""
    forget_error(*(kind.__name__ for kind in CLOSE_ERRORS))


def forget_error(*texts: str) -> None:
    """Wait for this thread's callbacks. If one has raised an error with one of the texts, let later ones run again."""
    try:
        jax.effects_barrier()
    except jax.errors.JaxRuntimeError as error:
        # Any other error stays in the token, because it may be the program's only sign of a lost gradient.
        if any(text in str(error) for text in texts):
            with contextlib.suppress(ImportError, AttributeError):
                pkgutil.resolve_name(_TOKENS).clear()
