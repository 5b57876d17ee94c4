"""The kernels that read and update a table. Their formulas are those of `dense_adam.py` and `row_updates.py`.

A program has one row in each of its `LANES`, and walks over those rows in pieces of `COLUMNS` elements. No two programs
write the same row, and none touches a row outside the table.
"""

from __future__ import annotations

import triton
import triton.language as tl

from gradquorum.core.engine.dense_adam import CENTER, DECAY1, DECAY2, KEEP, TERMS
from gradquorum.core.gpu.arithmetic import divide, square_root
from gradquorum.core.gpu.launch import Kernel

_KEEP, _DECAY1, _DECAY2, _CENTER, _TERMS = map(tl.constexpr, (KEEP, DECAY1, DECAY2, CENTER, TERMS))


@triton.jit
def _own_rows(ids: tl.tensor, n: tl.tensor, num_rows: tl.tensor, LANES: tl.constexpr) -> tuple[tl.tensor, ...]:
    """Return a program's positions, their rows, and which exist. A bad id fails an assertion, as in PyTorch."""
    position = tl.program_id(0).to(tl.int64) * LANES + tl.arange(0, LANES)
    row, exists = position, position < n
    if ids is not None:
        row = tl.load(ids + position, exists, 0)
        is_inside = (row >= 0) & (row < num_rows)
        tl.device_assert(is_inside, "index out of range: an id is outside its embedding table")
        exists &= is_inside
    return position, row, exists


@triton.jit
def _catch_up(
    weight: tl.tensor, mean: tl.tensor, square: tl.tensor, plan: tl.tensor, is_behind: tl.tensor, PLAN: tl.constexpr
) -> tuple[tl.tensor, tl.tensor, tl.tensor]:
    """Apply the steps that some rows have missed. `plan` points to each row's plan, which has `PLAN` columns."""
    center = tl.load(plan + _CENTER, is_behind, 1.0)
    inverse = divide(tl.full((1, 1), 1, weight.dtype), square_root(square) + center)
    u = center * inverse
    even = tl.broadcast_to(tl.load(plan + PLAN - 2, is_behind, 0.0), u.shape)
    odd = tl.broadcast_to(tl.load(plan + PLAN - 1, is_behind, 0.0), u.shape)
    for k in tl.static_range(PLAN - 3, _TERMS, -2):
        even = even * (u * u) + tl.load(plan + k - 1, is_behind, 0.0)
        odd = odd * (u * u) + tl.load(plan + k, is_behind, 0.0)
    new_weight = weight * tl.load(plan + _KEEP, is_behind, 1.0) - mean * inverse * (even + odd * u)
    # `mean - mean` turns an infinite first moment into NaN, as a regular step does.
    new_mean = mean * tl.load(plan + _DECAY1, is_behind, 1.0) + (mean - mean)
    new_square = square * tl.load(plan + _DECAY2, is_behind, 1.0)
    return (
        tl.where(is_behind, new_weight, weight),
        tl.where(is_behind, new_mean, mean),
        tl.where(is_behind, new_square, square),
    )


@Kernel
def check_ids(ids: tl.tensor, n: tl.tensor, num_rows: tl.tensor, LANES: tl.constexpr) -> None:
    """Fail an assertion if an id is outside the table."""
    _own_rows(ids, n, num_rows, LANES)


@Kernel
def current_rows(
    weights: tl.tensor,
    means: tl.tensor,
    squares: tl.tensor,
    lasts: tl.tensor,
    plans: tl.tensor,
    now: tl.tensor,
    num_rows: tl.tensor,
    ids: tl.tensor,
    n: tl.tensor,
    out: tl.tensor,
    PLAN: tl.constexpr,
    WIDTH: tl.constexpr,
    LANES: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Write up-to-date copies of some rows to `out`."""
    position, row, exists = _own_rows(ids, n, num_rows, LANES)
    last = tl.load(lasts + row, exists, 0)
    is_behind = (exists & (last < now))[:, None]
    plan = plans + last[:, None] * PLAN
    for first in range(0, WIDTH, COLUMNS):
        column = first + tl.arange(0, COLUMNS)[None, :]
        where = row[:, None] * WIDTH + column
        weight = tl.load(weights + where, exists[:, None] & (column < WIDTH), 0.0)
        mean = tl.load(means + where, is_behind & (column < WIDTH), 0.0)
        square = tl.load(squares + where, is_behind & (column < WIDTH), 1.0)
        weight, _, _ = _catch_up(weight, mean, square, plan, is_behind, PLAN)
        tl.store(out + position[:, None] * WIDTH + column, weight, (position < n)[:, None] & (column < WIDTH))


@Kernel
def adam_rows(
    weights: tl.tensor,
    means: tl.tensor,
    squares: tl.tensor,
    lasts: tl.tensor,
    plans: tl.tensor,
    now: tl.tensor,
    num_rows: tl.tensor,
    ids: tl.tensor,
    n: tl.tensor,
    new_last: tl.tensor,
    gradients: tl.tensor,
    sources: tl.tensor,
    lr: tl.tensor,
    eps: tl.tensor,
    beta1: tl.tensor,
    beta2: tl.tensor,
    keep: tl.tensor,
    penalty: tl.tensor,
    PLAN: tl.constexpr,
    WIDTH: tl.constexpr,
    LANES: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Bring some rows up to date, and then apply an Adam step to them. Each omitted argument leaves a part out.

    * Without `ids`, the rows are the first `n`. Ids ascend, and a repeated one counts once.
    * Without `lasts`, the rows are up to date already. Otherwise their entries become `new_last`.
    * Without `gradients`, there is no step.
    * With `sources`, each row has the gradient at its entry there, or zero if that entry is negative.
    """
    DTYPE: tl.constexpr = weights.dtype.element_ty
    position, row, exists = _own_rows(ids, n, num_rows, LANES)
    if ids is not None:
        exists &= row != tl.load(ids + position - 1, exists & (position > 0), -1)
    changes = exists[:, None]
    if lasts is not None:
        last = tl.load(lasts + row, exists, 0)
        is_behind = (exists & (last < now))[:, None]
        plan = plans + last[:, None] * PLAN
        if gradients is None:
            changes = is_behind
    source = position
    if sources is not None:
        source = tl.load(sources + row, exists, -1).to(tl.int64)

    for first in range(0, WIDTH, COLUMNS):
        column = first + tl.arange(0, COLUMNS)[None, :]
        where, mask = row[:, None] * WIDTH + column, changes & (column < WIDTH)
        weight = tl.load(weights + where, mask, 0.0)
        mean = tl.load(means + where, mask, 0.0)
        square = tl.load(squares + where, mask, 1.0)
        if lasts is not None:
            weight, mean, square = _catch_up(weight, mean, square, plan, is_behind, PLAN)
        if gradients is not None:
            gradient = tl.load(gradients + source[:, None] * WIDTH + column, mask & (source >= 0)[:, None], 0.0)
            if penalty != 0:
                gradient += penalty.to(DTYPE) * weight
            if beta1 > 0.5:
                mean += (gradient - mean) * (1 - beta1).to(DTYPE)
            else:
                mean = gradient + (gradient - mean) * (-beta1).to(DTYPE)
            square = square * beta2.to(DTYPE) + (1 - beta2).to(DTYPE) * gradient * gradient
            weight = weight * keep.to(DTYPE) - divide(lr.to(DTYPE) * mean, square_root(square) + eps.to(DTYPE))
        tl.store(weights + where, weight, mask)
        tl.store(means + where, mean, mask)
        tl.store(squares + where, square, mask)

    if lasts is not None:
        tl.debug_barrier()  # Each thread of a row must have read its entry before one of them writes it.
        tl.store(lasts + row, new_last.to(tl.int32), exists)


@Kernel
def update_rows(
    weights: tl.tensor,
    firsts: tl.tensor,
    seconds: tl.tensor,
    num_rows: tl.tensor,
    ids: tl.tensor,
    n: tl.tensor,
    gradients: tl.tensor,
    lr: tl.tensor,
    eps: tl.tensor,
    keep: tl.tensor,
    rate1: tl.tensor,
    rate2: tl.tensor,
    RULE: tl.constexpr,
    WIDTH: tl.constexpr,
    LANES: tl.constexpr,
    COLUMNS: tl.constexpr,
) -> None:
    """Apply a `RowUpdate` to the rows with some distinct ids, or to the first `n`. Its state is in two tensors."""
    tl.static_assert(RULE != "momentum")
    DTYPE: tl.constexpr = weights.dtype.element_ty
    position, row, exists = _own_rows(ids, n, num_rows, LANES)
    own_gradients = gradients + position[:, None] * WIDTH

    if RULE == "rowwise_adagrad":
        squares = tl.zeros((LANES, COLUMNS), DTYPE)
        for first in range(0, WIDTH, COLUMNS):
            column = first + tl.arange(0, COLUMNS)[None, :]
            gradient = tl.load(own_gradients + column, exists[:, None] & (column < WIDTH), 0.0)
            squares += gradient * gradient
        total = tl.load(firsts + row, exists, 1.0) + divide(tl.sum(squares, 1), tl.full((1,), WIDTH, DTYPE))
        row_rate = divide(lr.to(DTYPE), square_root(total) + eps.to(DTYPE))[:, None]

    for first in range(0, WIDTH, COLUMNS):
        column = first + tl.arange(0, COLUMNS)[None, :]
        where, mask = row[:, None] * WIDTH + column, exists[:, None] & (column < WIDTH)
        gradient = tl.load(own_gradients + column, mask, 0.0)
        weight = tl.load(weights + where, mask, 0.0)
        if RULE == "sgd":
            change = lr.to(DTYPE) * gradient
        elif RULE == "rowwise_adagrad":
            change = row_rate * gradient
        elif RULE == "adagrad":
            sums = tl.load(firsts + where, mask, 1.0) + gradient * gradient
            tl.store(firsts + where, sums, mask)
            change = lr.to(DTYPE) * divide(gradient, square_root(sums) + eps.to(DTYPE))
        else:
            mean, square = tl.load(firsts + where, mask, 0.0), tl.load(seconds + where, mask, 1.0)
            mean += (gradient - mean) * rate1.to(DTYPE)
            square += (gradient * gradient - square) * rate2.to(DTYPE)
            tl.store(firsts + where, mean, mask)
            tl.store(seconds + where, square, mask)
            change = lr.to(DTYPE) * divide(mean, square_root(square) + eps.to(DTYPE))
        tl.store(weights + where, weight * keep.to(DTYPE) - change, mask)

    if RULE == "rowwise_adagrad":
        tl.debug_barrier()  # Each thread of a row must have read its sum before one of them writes it.
        tl.store(firsts + row, total, exists)
