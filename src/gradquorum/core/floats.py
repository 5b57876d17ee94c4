"""How NumPy computes on gradients: silently, and on subnormal numbers too."""

from __future__ import annotations

import functools
import importlib.util
from collections.abc import Callable
from typing import ParamSpec, TypeVar

import numpy as np

__all__ = ["keeps_every_number"]

P = ParamSpec("P")
R = TypeVar("R")

_HAS_NATIVE = importlib.util.find_spec("gradquorum._native") is not None


def keeps_every_number(function: Callable[P, R]) -> Callable[P, R]:
    """Let a function carry NaN, infinities, overflow and subnormal numbers: what comes in goes out.

    Another library may have set that the calling thread takes subnormal numbers for 0. Only the native module can
    suspend that; without it, it stays so.
    """
    quiet = np.errstate(all="ignore")(function)
    if not _HAS_NATIVE:
        return quiet
    from gradquorum._native import enter_float_modes, leave_float_modes

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        before = enter_float_modes()
        try:
            return quiet(*args, **kwargs)
        finally:
            leave_float_modes(before)

    return call
