"""The update rules of the row optimizers, in NumPy. The C++ kernels give bitwise identical results.

A *row optimizer* updates only the rows that a gradient touches, like PyTorch's `SparseAdam`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

_NUM_SUMS = 8
"""The number of partial sums in `_sum_of_squares`. It is fixed, so results do not depend on the CPU's SIMD width."""


class RowUpdate(NamedTuple):
    """One optimizer step for a row w with gradient g. Each coefficient is first rounded to the table's dtype.

    ================= ====== =========================================================================================
    rule              state  step
    ================= ====== =========================================================================================
    sgd               none   w = keep * w - lr * g
    momentum          b      b = rate1 * b + (g + rate2 * w);  w = keep * w - lr * b
    adagrad           s      s += g**2;  w = keep * w - lr * g / (sqrt(s) + eps)
    rowwise_adagrad   s      like adagrad, but s is one number for each row:  s += mean(g**2)
    adam              m, v   m += rate1 * (g - m);  v += rate2 * (g**2 - v);  w = keep * w - lr * m / (sqrt(v) + eps)
    ================= ====== =========================================================================================
    """

    rule: Literal["sgd", "momentum", "adagrad", "rowwise_adagrad", "adam"]
    lr: float
    eps: float = 0.0
    keep: float = 1.0
    """The factor by which weight decay multiplies a row."""
    rate1: float = 0.0
    """Adam's ``1 - beta1``, or the momentum factor. The caller folds Adam's bias correction into `lr` and `eps`."""
    rate2: float = 0.0
    """Adam's ``1 - beta2``, or the L2 penalty that is added to the gradient before the momentum."""


def check_state(update: RowUpdate, table: NDArray[Any], state: Sequence[NDArray[Any]]) -> None:
    """Raise ValueError unless the rule is known and `state` has the shapes that the rule needs for this table."""
    shapes = {
        "sgd": [],
        "momentum": [table.shape],
        "adagrad": [table.shape],
        "rowwise_adagrad": [(len(table), 1)],
        "adam": [table.shape] * 2,
    }
    if update.rule not in shapes:
        raise ValueError(f"rule: expected one of {', '.join(shapes)}, got {update.rule!r}")
    if (got := [array.shape for array in state]) != shapes[update.rule]:
        raise ValueError(f"state: expected arrays with shapes {shapes[update.rule]} for {update.rule}, got {got}")


def step_rows(
    update: RowUpdate, table: NDArray[Any], state: Sequence[NDArray[Any]], rows: Any, gradient: NDArray[Any]
) -> None:
    """Update `rows` of a table `[n, width]` and of its state in place. `rows` is a slice, or distinct ids."""
    lr, eps, keep, rate1, rate2 = np.array(update[1:], table.dtype)
    if update.rule == "sgd":
        change = lr * gradient
    elif update.rule == "momentum":
        if rate2 != 0:  # A penalty of 0 would turn an infinite weight into NaN.
            gradient = gradient + rate2 * table[rows]
        buffer = state[0][rows] = state[0][rows] * rate1 + gradient
        change = lr * buffer
    elif update.rule == "adagrad":
        sums = state[0][rows] = state[0][rows] + gradient * gradient
        change = lr * (gradient / (np.sqrt(sums) + eps))
    elif update.rule == "rowwise_adagrad":
        sums = state[0][rows] = state[0][rows] + _sum_of_squares(gradient) / table.dtype.type(table.shape[1])
        change = lr / (np.sqrt(sums) + eps) * gradient
    else:
        mean, square = state[0][rows], state[1][rows]
        mean = state[0][rows] = mean + (gradient - mean) * rate1
        square = state[1][rows] = square + (gradient * gradient - square) * rate2
        change = lr * (mean / (np.sqrt(square) + eps))
    table[rows] = table[rows] * keep - change


def _sum_of_squares(gradient: NDArray[Any]) -> NDArray[Any]:
    """Return each row's sum of squares, `[n, 1]`. Column i goes to partial sum i % 8, and those are added pairwise."""
    sums = np.zeros((len(gradient), _NUM_SUMS), gradient.dtype)
    for begin in range(0, gradient.shape[1], _NUM_SUMS):
        columns = gradient[:, begin : begin + _NUM_SUMS]
        sums[:, : columns.shape[1]] += columns * columns
    while half := sums.shape[1] // 2:
        sums = sums[:, :half] + sums[:, half:]
    return sums
