"""`GradScaler` leaves it to a ``fused`` optimizer to unscale the gradients, and to skip a step after an overflow."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator

from torch import Tensor, nn
from torch.optim import Optimizer

from gradquorum.torch.tensors import SUPPORTED_DTYPES
from gradquorum.torch.weights.gradients import divide_in_place
from gradquorum.torch.weights.keyed.weight import KeyedWeight
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight


def is_scaled(optimizer: Optimizer) -> bool:
    """Return whether a `GradScaler` has left that work to the current step."""
    return getattr(optimizer, "found_inf", None) is not None


def needs_pytorchs_unscaling(parameter: Tensor) -> bool:
    """Return whether our kernels cannot update a parameter anyway. Half precision would underflow in `unscale`."""
    if type(parameter) is KeyedWeight:
        return False
    return type(parameter) not in (Tensor, nn.Parameter, SparsifiedWeight) or parameter.dtype not in SUPPORTED_DTYPES


def unscale(optimizer: Optimizer, parameters: Iterable[Tensor]) -> bool:
    """Unscale these gradients, and return True. After an overflow, change nothing and return False."""
    if vars(optimizer)["found_inf"]:
        return False
    scale = getattr(optimizer, "grad_scale", None)  # It is None if the program has called `unscale_`.
    if scale is not None:
        for parameter in {id(one): one for one in parameters}.values():
            grad = parameter.grad
            if type(grad) is Tensor and grad.is_sparse:  # The gradients of two tables may share their values.
                parameter.grad = grad / scale.to(grad.device)
            elif grad is not None:
                divide_in_place(grad, scale.to(grad.device))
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
