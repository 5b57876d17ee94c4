"""Whatever a signal handler raises, and at whatever moment of a call, comes out of that call and ends nothing else.

CPython lets handlers run where a Python function begins and after calls of C functions. A profile function can raise at
the same moments, one after the other.
"""

import contextlib
import gc
import itertools
import sys

import numpy as np

import gradquorum as gq
from tests.support import TIMEOUT, accept, slow_beyond_local


class HandlerError(IndexError, ValueError, RuntimeError):
    """All that our calls catch of what they call themselves."""


def raised_at(moment, error, call):
    """Make a call in which that error is raised at that moment; return what came out, and whether it came to that."""
    left = moment

    def handle(frame, event, _):
        nonlocal left
        if event in ("call", "c_return"):
            left -= 1
            if left == -1:
                raise error

    gc.disable()  # there Python drops some errors without a word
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
def test_error_of_a_signal_handler_comes_out_of_any_moment_of_a_call_and_ends_nothing_else(make, monkeypatch):
    printed = []  # what Python does with an error in a finalizer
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
        acc.take_grad(1, timeout=TIMEOUT)  # no take that has ended stands before it
    assert moment > 50
    gc.collect()  # sockets that were never closed because of an error: Python says so, which is no matter here
