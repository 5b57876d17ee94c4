"""Gradient clipping by global norm."""

from __future__ import annotations

import math
from typing import Any

import torch

from gradquorum.core.values.norms import Norm


def scale_down(gradients: list[Any], max_norm: float) -> float:
    """Scale gradients in place so that their global 2-norm is at most `max_norm`; return the norm before scaling.

    If one is not finite, nothing is scaled.
    """
    values = [grad._values() if grad.is_sparse else grad for grad in gradients]
    norm = Norm.of(_norm_of(torch.view_as_real(each) if each.is_complex() else each) for each in values)
    factor = norm.factor(max_norm)
    if factor is not None and not math.isnan(factor):
        for each in values:
            each.mul_(factor)
    return float(norm)


def is_finite(grad: Any) -> bool:
    """Tell whether a gradient has neither a NaN nor an infinity."""
    return bool(torch.isfinite(grad._values() if grad.is_sparse else grad).all())


def _norm_of(values: Any) -> Norm:
    norm = float(torch.linalg.vector_norm(values, dtype=torch.float64))
    if 1e-140 < norm < 1e140:
        return Norm(1.0, norm)
    largest = float(values.abs().max()) if values.numel() else 0.0  # rescale: squares may overflow or underflow
    if largest == 0 or not math.isfinite(largest):
        return Norm(largest, 1.0)
    return Norm(largest, float(torch.linalg.vector_norm(values.double() / largest)))
