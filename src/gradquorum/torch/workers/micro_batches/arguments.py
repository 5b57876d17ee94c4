"""Validation of the arguments of `MicroBatchAccumulator`."""

from __future__ import annotations

import math
import numbers
from typing import Any

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.tensors import Form, form_of


def check_forms(parameters: list[Any], forms: list[Form]) -> None:
    """Check that each parameter still has the shape and gradient dtype that are recorded in `forms`."""
    for i, (parameter, form) in enumerate(zip(parameters, forms, strict=True)):
        got = form_of(parameter)
        if got != form:
            raise InvalidArgumentError(
                f"params[{i}]: the shape or dtype has changed from {list(form[0])} and {form[1]} to {list(got[0])} "
                f"and {got[1]}; call flush() before you change a parameter, and create a new MicroBatchAccumulator "
                "afterwards"
            )


def check_max_norm(max_norm: Any) -> float | None:
    """Validate `max_norm`, and return it as a float, or None for no limit."""
    if max_norm is None:
        return None
    if isinstance(max_norm, numbers.Real) and not isinstance(max_norm, bool):
        number = float(max_norm)
        if 0 < number < math.inf:
            return number
    raise InvalidArgumentError(f"max_norm: expected a finite number above 0, or None; got {max_norm!r}")
