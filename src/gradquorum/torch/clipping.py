"""Gradient clipping by global norm."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import torch

from gradquorum.core.values.norms import Norm
from gradquorum.torch.bags import coalesced
from gradquorum.torch.tensors import check_order


@torch.no_grad()
def clip_grad_norm_(
    parameters: torch.Tensor | Iterable[torch.Tensor],
    max_norm: float,
    norm_type: float | str = 2.0,
    error_if_nonfinite: bool = False,
    foreach: bool | None = None,
) -> torch.Tensor:
    """Clip gradients like `torch.nn.utils.clip_grad_norm_`, including sparse ones.

    All gradients are multiplied by ``min(max_norm / (norm + 1e-6), 1)``. Sparse gradients are also coalesced. This also
    works for the gradients of tables that a worker pool has sharded across Ray actors.

    Args:
        parameters: the parameters whose gradients are clipped together.
        max_norm: the maximum norm.
        norm_type: the order of the norm, such as 2 or ``"inf"``. It must be positive if any gradient is sparse.
        error_if_nonfinite: whether to raise if the norm is NaN or infinite, instead of scaling by it.
        foreach: as in PyTorch. It applies to the dense gradients.

    Returns:
        The total norm before clipping, as a scalar tensor.

    Raises:
        InvalidArgumentError: `norm_type` is invalid. Nothing has changed.
        RuntimeError: with `error_if_nonfinite`, the norm is not finite. Nothing has changed.

    Example:
        >>> import torch, gradquorum.torch as gqt
        >>> embedding = torch.nn.Embedding(10, 1, sparse=True)
        >>> embedding(torch.tensor([7, 7, 7, 7, 1, 1, 1])).sum().backward()
        >>> gqt.clip_grad_norm_(embedding.parameters(), 1.0)
        tensor(5.)
        >>> embedding.weight.grad.values().ravel()
        tensor([0.6000, 0.8000])
    """
    parameters = [parameters] if isinstance(parameters, torch.Tensor) else list(parameters)
    sparse = [one for one in parameters if one.grad is not None and one.grad.is_sparse]
    dense = [one for one in parameters if one.grad is not None and not one.grad.is_sparse]
    order = check_order(norm_type) if sparse else float(norm_type)
    # A tensor subclass, such as the gradient of a sharded table, implements its own `norm` and `mul_`.
    grads: list[Any] = [coalesced(one.grad) if type(one.grad) is torch.Tensor else one.grad for one in sparse]
    parts = [grad.values() if type(grad) is torch.Tensor else grad.norm(order) for grad in grads]
    parts = [one.grad for one in dense] + [part for part in parts if part.numel()]
    norm = torch.nn.utils.get_total_norm(parts, order, error_if_nonfinite, foreach)
    torch.nn.utils.clip_grads_with_norm_(dense, max_norm, norm, foreach)
    factor = torch.clamp(float(max_norm) / (norm + 1e-6), max=1.0)
    for parameter, grad in zip(sparse, grads, strict=True):
        # Plain tensors are not scaled in place, because the sparse gradients of two tables may share their values.
        parameter.grad = grad * factor.to(grad.device) if type(grad) is torch.Tensor else grad.mul_(factor.cpu())
    return norm


def scale_down(gradients: list[Any], max_norm: float) -> float:
    """Scale gradients in place so that their global 2-norm is at most `max_norm`; return the norm before scaling.

    If any gradient is not finite, nothing is scaled.
    """
    values = [grad._values() if grad.is_sparse else grad for grad in gradients]
    norm = Norm.of(_norm_of(torch.view_as_real(each) if each.is_complex() else each) for each in values)
    factor = norm.factor(max_norm)
    if factor is not None and not math.isnan(factor):
        for each in values:
            each.mul_(factor)
    return float(norm)


def is_finite(grad: Any) -> bool:
    """Return whether a gradient has neither a NaN nor an infinity."""
    return bool(torch.isfinite(grad._values() if grad.is_sparse else grad).all())


def _norm_of(values: Any) -> Norm:
    """Return the 2-norm as two factors, ``scale`` and ``norm(values / scale)``, because their product may overflow."""
    norm = float(torch.linalg.vector_norm(values, dtype=torch.float64))
    if 1e-140 < norm < 1e140:
        return Norm(1.0, norm)
    # Rescale, because the squares may overflow or underflow.
    largest = float(values.abs().max()) if values.numel() else 0.0
    if largest == 0 or not math.isfinite(largest):
        return Norm(largest, 1.0)
    return Norm(largest, float(torch.linalg.vector_norm(values.double() / largest)))
