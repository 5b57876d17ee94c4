"""Validation of scalar arguments: counts, flags, names, timeouts, weights and metrics."""

from __future__ import annotations

import math
import numbers
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from gradquorum.core.dtypes import round_weight
from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError, show
from gradquorum.core.inputs.arrays import as_integer, as_real
from gradquorum.core.inputs.limits import MAX_METRIC_NAME_LENGTH, MAX_METRICS, MAX_NAME_LENGTH

_REJECTED_REALS = (bool, np.bool_, np.timedelta64)
"""Numeric types that are not valid timeouts. A `timedelta64` in nanoseconds would be misread as seconds."""


def check_choice(what: str, value: Any, allowed: tuple[Any, ...]) -> Any:
    """Return the entry of `allowed` that matches `value`. A NumPy array never matches."""
    for one in allowed:
        if value is one or (isinstance(value, str) and value == one):
            return one
    raise InvalidArgumentError(f"{what}: expected one of {allowed}, got {show(value)}")


def check_count(what: str, number: Any, least: int = 1, *, most: int | None = None, or_none: bool = False) -> int:
    """Validate an integer from `least` to `most`. `or_none` only changes the message, for callers that accept None."""
    count = as_integer(what, number)
    if most is not None and count > most:
        raise InvalidArgumentError(f"{what}: expected at most {most}, got {count}")
    if count < least:
        raise InvalidArgumentError(f"{what}: expected {least} or more{', or None;' if or_none else ','} got {count}")
    return count


def check_flag(what: str, flag: Any) -> bool:
    """Validate a flag and return it as a bool."""
    if flag is not True and flag is not False and not isinstance(flag, np.bool_):
        raise InvalidArgumentError(f"{what}: expected True or False, got {show(flag)}")
    return bool(flag)


def check_name(what: str, name: object) -> str:
    """Validate the name of an accumulator, a member or a worker."""
    if not isinstance(name, str):
        raise InvalidArgumentError(f"{what}: expected a string, got {show(name)}")
    if len(name) > MAX_NAME_LENGTH:
        raise InvalidArgumentError(
            f"{what}: expected a name of at most {MAX_NAME_LENGTH} characters, got {len(name)}; use a shorter name"
        )
    return name


def check_worker(worker: Any) -> int | str:
    """Validate a worker's name and return it as an int or a str."""
    if type(worker) is int:
        if worker.bit_length() > MAX_NAME_LENGTH:
            raise InvalidArgumentError(f"worker: expected at most {MAX_NAME_LENGTH} bits, got {show(worker)}")
        return worker
    if type(worker) is str and len(worker) <= MAX_NAME_LENGTH:
        return worker
    if isinstance(worker, str):
        return check_name("worker", str.__str__(worker))  # For an enum member, this returns the value and not the name.
    try:
        return as_integer("worker", worker)
    except InvalidArgumentError:
        raise InvalidDTypeError(f"worker: expected an int or a str, got {show(worker)}") from None


def check_sequence(worker: int | str | None, sequence: Any) -> int:
    """Validate a gradient's sequence number, which identifies duplicates from one worker. Return it as an int."""
    number = as_integer("sequence", sequence)
    if worker is None:
        raise InvalidArgumentError(f"sequence: got sequence={number} without a worker; pass worker= too")
    if number < 0:
        raise InvalidArgumentError(f"sequence: expected 0 or more, got {number}")
    return number


def check_weight(weight: Any, dtypes: Sequence[Any]) -> float:
    """Validate a gradient's weight in a weighted mean, and return it as a float.

    A nonzero weight must stay finite and positive when it is rounded to each of `dtypes`. If `dtypes` is empty, the
    accumulator does not use weights, so only 1 is valid.
    """
    weight = as_real("weight", weight)
    if not dtypes:
        if weight == 1:
            return 1.0
        raise InvalidArgumentError(f"weight: got {show(weight)}, but weights require reduction_type='MEAN_BY_WEIGHT'")
    if weight == 0:
        return 0.0
    try:
        number = float(weight)
    except OverflowError:
        number = math.inf
    for dtype in dtypes:
        rounded = round_weight(number, dtype)
        if not (math.isfinite(rounded) and rounded > 0):
            raise InvalidArgumentError(
                f"weight: expected 0, or a finite number above 0 in {dtype.name}, got {show(weight)}"
            )
    return number


def check_metrics(metrics: object) -> dict[str, float]:
    """Validate the named scalars of one gradient, and return a copy with floats. They may be NaN or infinite."""
    if type(metrics) is not dict and not isinstance(metrics, Mapping):
        raise InvalidDTypeError(f"metrics: expected a mapping, such as {{'loss': loss}}, got {show(metrics)}")
    if len(metrics) > MAX_METRICS:
        raise InvalidArgumentError(f"metrics: expected at most {MAX_METRICS} names, got {len(metrics)}")
    checked = {}
    for name, value in metrics.items():
        if not (isinstance(name, str) and len(name) <= MAX_METRIC_NAME_LENGTH and name.isprintable()):
            raise InvalidArgumentError(
                f"metrics: expected names of at most {MAX_METRIC_NAME_LENGTH} printable characters, got {show(name)}"
            )
        if type(name) is not str or type(value) is not float:
            name, value = str.__str__(name), _as_metric(f"metrics[{name!r}]", value)
        checked[name] = value
    return checked


def _as_metric(what: str, value: object) -> float:
    try:
        return float(as_real(what, value))
    except OverflowError:
        raise InvalidArgumentError(f"{what}: expected a float64, got {show(value)}") from None


def check_timeout(timeout: Any) -> float | None:
    """Validate a timeout and return it in seconds. Return None, meaning no limit, for None or infinity."""
    if timeout is None:
        return None
    if type(timeout) is float and 0.0 <= timeout < math.inf:  # This fast path avoids the slow `numbers.Real` check.
        return timeout
    if isinstance(timeout, _REJECTED_REALS) or not isinstance(timeout, numbers.Real):
        raise InvalidArgumentError(f"timeout: expected seconds or None, got {show(timeout)}")
    try:
        seconds = float(timeout)
    except OverflowError:
        seconds = math.inf if timeout > 0 else -math.inf  # type: ignore[operator]
    if not seconds >= 0:
        raise InvalidArgumentError(f"timeout: expected 0 or more seconds, or None; got {show(timeout)}")
    return None if seconds == math.inf else seconds
