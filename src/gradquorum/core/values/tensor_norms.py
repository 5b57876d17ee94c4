"""The functions of `norms.py` for the tensors that a take on a GPU returns. They use only the tensors' methods."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from torch import Tensor

_PIECE = 1 << 23
"""The number of elements processed at a time, which bounds the float64 copies."""


def sum_of_squares(values: Tensor, scale: float = 1.0) -> float:
    """Return the sum of the squares of `values / scale`."""
    # Given a number, PyTorch would multiply by its reciprocal, which may overflow.
    divisor = values.new_ones(()).double() * scale
    return float(sum((piece.double() / divisor).square_().sum() for piece in values.reshape(-1).split(_PIECE)))


def largest(values: Tensor) -> float:
    """Return the largest magnitude, or NaN if there is one."""
    return float(values.abs().max()) if values.numel() else 0.0


def row_norms(values: Tensor) -> Tensor:
    """Return the norm of each row, as float64."""
    norms = values.new_zeros(len(values)).double()
    for rows, _, scales, roots in _rows(values):
        norms[rows] = scales * roots
    return norms


def clip_rows(values: Tensor, max_norm: float) -> Tensor:
    """Return a copy with each row's norm clipped to `max_norm`."""
    clipped = values.new_empty(values.shape)
    for rows, numbers, scales, roots in _rows(values):
        allowed = scales.new_full((), max_norm) / scales
        factors = (allowed / roots).where((roots > allowed) & (scales != 0), 1.0)
        clipped[rows] = (numbers * factors[:, None]).view(-1, *values.shape[1:])
    return clipped


def scale(values: Tensor, factor: float | None) -> Tensor:
    """Return a copy multiplied by `factor` in float64. If `factor` is None, only copy."""
    scaled = values.new_empty(values.shape).copy_(values)
    if factor is not None:
        for piece in scaled.view(-1).split(_PIECE):
            piece.copy_(piece.double() * factor)
    return scaled


def _rows(values: Tensor) -> Iterator[tuple[slice, Tensor, Tensor, Tensor]]:
    """Yield chunks of rows: a slice, the rows as float64 `[rows, width]`, and the scales and roots of their norms."""
    if not values.numel():
        return
    flat = values.reshape(len(values), -1)
    step = max(_PIECE // flat.shape[1], 1)
    for start in range(0, len(flat), step):
        numbers = flat[start : start + step].double()
        scales = numbers.abs().amax(1)
        is_usable = scales.isfinite() & (scales > 0)
        roots = (numbers / scales[:, None]).square_().sum(1).sqrt_().where(is_usable, 1.0)
        yield slice(start, start + step), numbers, scales, roots
