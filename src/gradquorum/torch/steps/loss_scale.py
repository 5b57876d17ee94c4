"""`GradScaler` leaves it to a ``fused`` optimizer to unscale the gradients, and to skip a step after an overflow."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator

from torch import Tensor
from torch.optim import Optimizer

from gradquorum.torch.weights.gradients import has_rows


def is_scaled(optimizer: Optimizer) -> bool:
    """Return whether a `GradScaler` has left that work to the current step."""
    return getattr(optimizer, "found_inf", None) is not None


def unscale(optimizer: Optimizer, parameters: Iterable[Tensor]) -> bool:
    """Unscale these gradients in place, and return True. After an overflow, change nothing and return False."""
    if vars(optimizer)["found_inf"]:
        return False
    scale = getattr(optimizer, "grad_scale", None)  # It is None if the program has called `unscale_`.
    if scale is not None:
        for grad in {id(one): one.grad for one in parameters}.values():
            if grad is not None:
                (grad.rows if has_rows(grad) else grad).div_(scale.to(grad.device))
    return True


@contextlib.contextmanager
def without_scale(optimizer: Optimizer) -> Iterator[None]:
    """Keep PyTorch's step from unscaling gradients again."""
    attributes = vars(optimizer)
    scale = attributes.get("grad_scale")
    try:
        attributes["grad_scale"] = None
        yield
    finally:
        attributes["grad_scale"] = scale
