"""An exception from a signal handler propagates from any point of a call, and leaves the accumulator usable.

CPython runs signal handlers on entry to a Python function and after calls of C functions. The test uses a profile
function to raise at each of those points in turn.
"""

import contextlib
import gc
import itertools
import sys

import numpy as np

import gradquorum as gq
from tests.support import TIMEOUT, accept, slow_beyond_local


class HandlerError(IndexError, ValueError, RuntimeError):
    """An error of every type that the library catches internally."""


def raised_at(moment, error, call):
    """Run `call`, raising `error` at event number `moment`. Return the exception, and whether that event occurred."""
    left = moment

    def handle(frame, event, _):
        nonlocal left
        if event in ("call", "c_return"):
            left -= 1
            if left == -1:
                raise error

    gc.disable()  # Python silently drops some errors during garbage collection.
    sys.setprofile(handle)
    try:
        call()
    except BaseException as caught:
        return caught, True
    finally:
        sys.setprofile(None)
        gc.enable()
    return None, left < 0


@slow_beyond_local
def test_signal_handler_error_propagates_and_leaves_the_accumulator_usable(make, monkeypatch):
    printed = []  # Python only prints an error that is raised in a finalizer.
    monkeypatch.setattr(sys, "unraisablehook", printed.append)
    acc, ids, rows = make.sparse("float64", (None, 1)), np.arange(9000), np.ones((9000, 1))

    def use():
        acc.apply_grad(ids, rows, local_step=None)
        acc.take_grad(1, timeout=TIMEOUT)
        with contextlib.suppress(gq.DeadlineExceededError):
            acc.take_grad(2, timeout=0)

    for moment in itertools.count():
        error = HandlerError()
        caught, came = raised_at(moment, error, use)
        if not came:
            break
        assert error in (caught, *(each.exc_value for each in printed)), f"at moment {moment}"
        printed.clear()
        accept(acc, [0], [1.0])
        acc.take_grad(1, timeout=TIMEOUT)  # No interrupted take may still be ahead of this one in the queue.
    assert moment > 50
    gc.collect()  # The errors can leave sockets unclosed. Collect them here, where their warnings do not matter.
