"""The update rules of the row optimizers, in NumPy: their definition, which the native kernels match bit for bit."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, NamedTuple

import numpy as np
from numpy.typing import NDArray

_NUM_SUMS = 8
"""Running sums over a row. A fixed number, so that the bits do not depend on the width of a processor's vectors."""


class RowUpdate(NamedTuple):
    """One step of a rule, for a row w with gradient g. Each number is first rounded to the table's dtype.

    ================= ====== =========================================================================================
    rule              state  step
    ================= ====== =========================================================================================
    sgd               none   w = keep * w - lr * g
    adagrad           s      s += g**2;  w = keep * w - lr * g / (sqrt(s) + eps)
    rowwise_adagrad   s      the same with s += mean(g**2), one number for the row
    adam              m, v   m += rate1 * (g - m);  v += rate2 * (g**2 - v);  w = keep * w - lr * m / (sqrt(v) + eps)
    ================= ====== =========================================================================================
    """

    rule: Literal["sgd", "adagrad", "rowwise_adagrad", "adam"]
    lr: float
    eps: float = 0.0
    keep: float = 1.0
    """The share of a row that weight decay leaves."""
    rate1: float = 0.0
    rate2: float = 0.0


def check_state(update: RowUpdate, table: NDArray[Any], state: Sequence[NDArray[Any]]) -> None:
    """Raise ValueError unless the rule is known, and `state` is what it keeps for this table."""
    shapes = {"sgd": [], "adagrad": [table.shape], "rowwise_adagrad": [(len(table), 1)], "adam": [table.shape] * 2}
    if update.rule not in shapes:
        raise ValueError(f"rule: expected one of {', '.join(shapes)}, got {update.rule!r}")
    if (got := [array.shape for array in state]) != shapes[update.rule]:
        raise ValueError(f"state: expected arrays of the shapes {shapes[update.rule]} for {update.rule}, got {got}")


def step_rows(
    update: RowUpdate, table: NDArray[Any], state: Sequence[NDArray[Any]], rows: Any, gradient: NDArray[Any]
) -> None:
    """Step `rows`, which are distinct ids or a slice, of a table `[n, width]` and of its state, in place."""
    lr, eps, keep, rate1, rate2 = np.array(update[1:], table.dtype)
    if update.rule == "sgd":
        change = lr * gradient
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
    """Return the sum of each row's squares, `[n, 1]`: running sums of every eighth column, then pairs of them."""
    sums = np.zeros((len(gradient), _NUM_SUMS), gradient.dtype)
    for begin in range(0, gradient.shape[1], _NUM_SUMS):
        columns = gradient[:, begin : begin + _NUM_SUMS]
        sums[:, : columns.shape[1]] += columns * columns
    while half := sums.shape[1] // 2:
        sums = sums[:, :half] + sums[:, half:]
    return sums
