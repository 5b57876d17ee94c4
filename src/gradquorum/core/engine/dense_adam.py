"""Dense Adam in NumPy. The native kernels give bitwise identical results.

Dense Adam updates every row in every step, as `torch.optim.Adam` does. We defer the update of a row that has no
gradient. To bring the row up to date, we apply all its missed steps at once. Unlike LazyAdam, we skip no update.

Adam's second moment, v, decays in each missed step. If v has decayed by a factor d, the step divides by
``sqrt(d * v) + eps``, which equals ``sqrt(d) * (sqrt(v) + eps / sqrt(d))``. We call ``eps / sqrt(d)`` the step's
*effective eps*.

We approximate the sum of the missed steps by a power series in the effective eps (see ``docs/internals.md``). A *plan*
holds the coefficients of that series. Rows that have missed equally many steps share a plan.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.dtypes import flushing_subnormals

Floats = NDArray[np.floating]

KEEP, DECAY1, DECAY2, CENTER, SIZE, ERROR, TERMS = range(7)
"""The columns of a plan. The first three are the factors by which the weight and its two moments have decayed.

`CENTER` is the effective eps around which the series is expanded. `SIZE` is a lower bound on the size of the row's
update, and `ERROR` is an upper bound on the series' error, so ``error / size`` bounds the relative error. The
coefficients start at `TERMS`. `Plan` in ``tasks.hpp`` has the same layout.
"""
_NUM_TERMS = {4: 8, 8: 16}
"""The number of terms in a plan's series, by the item size of the table's dtype."""
_TOLERANCE = {4: 2.0**-24, 8: 1e-14}
"""The bound on the relative error of a plan's series, by the item size of the table's dtype."""
_TINY = 1e-30
"""The lower bound on a plan's factors, which keeps them representable in float32."""
_FLUSHING_EPS = 1e-13
"""If eps is above this, subnormal numbers count as zero. They are slow, and negligible next to such an eps."""
_CENTER_PER_EPS = 1.1
"""The effective eps grows with each missed step, so the series is centered above the first step's eps."""


class AdamStep(NamedTuple):
    """The coefficients of one Adam step for a weight w with gradient g. `lr` and `eps` include the bias corrections.

    ``g += penalty * w;  m = beta1 * m + (1 - beta1) * g;  v = beta2 * v + (1 - beta2) * g**2``, and then
    ``w = keep * w - lr * m / (sqrt(v) + eps)``.

    So `penalty` is Adam's L2 weight decay, and `keep` is the factor of AdamW's decoupled weight decay.
    """

    lr: float
    eps: float
    beta1: float
    beta2: float
    keep: float = 1.0
    penalty: float = 0.0


class AdamTable(NamedTuple):
    """A weight and its two moments: contiguous arrays `[rows, width]` of one dtype, float32 or float64."""

    weight: Floats
    mean: Floats
    """The first moment, PyTorch's `exp_avg`."""
    square: Floats
    """The second moment, PyTorch's `exp_avg_sq`."""


class Backlog(NamedTuple):
    """The steps that a table has taken since all its rows were last up to date. Both arrays start as zeros."""

    last: NDArray[np.int32]
    """For each row, how many of the backlog's steps have been applied. An extra entry at the end holds `num_steps`."""
    plans: NDArray[np.float64]
    """The plans, `[capacity, plan_width]`. Plan `i` brings a row up to date if the row's `last` is `i`."""

    @classmethod
    def empty(cls, weight: Floats, capacity: int) -> Backlog:
        """Return an empty backlog that can hold `capacity` steps."""
        return cls(np.zeros(len(weight) + 1, np.int32), np.zeros((capacity, TERMS + _NUM_TERMS[weight.itemsize])))

    @property
    def num_steps(self) -> int:
        """The number of steps since all rows were up to date."""
        return int(self.last[-1])

    @property
    def flushes(self) -> bool:
        """Whether subnormal numbers count as zero in these steps, which all agree on that."""
        return bool(self.num_steps and self.plans[0, CENTER] > _CENTER_PER_EPS * _FLUSHING_EPS)


DeferTask = tuple[AdamStep, AdamTable, Backlog, NDArray[np.int64], Floats]
"""The arguments of `defer`."""


def step_rows(step: AdamStep, table: AdamTable, rows: NDArray[np.int64] | slice, gradient: Floats) -> None:
    """Apply one Adam step to `rows`, which must be distinct and up to date."""
    with flushing_subnormals(step.eps > _FLUSHING_EPS):
        weight, mean, square = (array[rows] for array in table)
        number = weight.dtype.type
        if step.penalty:
            gradient = gradient + number(step.penalty) * weight
        if step.beta1 > 0.5:
            mean = mean + (gradient - mean) * number(1 - step.beta1)
        else:
            mean = gradient + (gradient - mean) * number(-step.beta1)
        square = square * number(step.beta2) + number(1 - step.beta2) * gradient * gradient
        table.weight[rows] = weight * number(step.keep) - number(step.lr) * mean / (np.sqrt(square) + number(step.eps))
        # A mean stops decaying once its change is subnormal. For a beta1 up to 0.999, this flushes it before that.
        table.mean[rows] = _flushed(mean, step.eps, 1024)
        table.square[rows] = _flushed(square, step.eps)


def _flushed(moment: Floats, eps: float | Floats, factor: int = 1) -> Floats:
    """Zero what is below `factor` times the smallest normal number, unless `eps` is so small that it matters."""
    return np.where((np.abs(moment) < factor * np.finfo(moment.dtype).tiny) & (eps > _FLUSHING_EPS), 0, moment)


def current(table: AdamTable, backlog: Backlog, ids: NDArray[np.int64]) -> AdamTable:
    """Return copies of some rows and their moments, brought up to date."""
    with flushing_subnormals(backlog.flushes):
        result = AdamTable(*(array[ids] for array in table))
        behind = np.flatnonzero(backlog.last[ids] < backlog.num_steps)
        weight, mean, square = (array[behind] for array in result)
        exact = backlog.plans[backlog.last[ids[behind]]].T[:, :, None]
        plan = exact.astype(weight.dtype)
        inverse = 1 / (np.sqrt(square) + plan[CENTER])
        u = plan[CENTER] * inverse
        even, odd = plan[-2:]
        for k in range(len(plan) - 3, TERMS, -2):
            even = even * (u * u) + plan[k - 1]
            odd = odd * (u * u) + plan[k]
        result.weight[behind] = weight * plan[KEEP] - mean * inverse * (even + odd * u)
        # `mean - mean` turns an infinite first moment into NaN, as a regular step does.
        result.mean[behind] = _flushed(mean * plan[DECAY1] + (mean - mean), exact[CENTER])
        result.square[behind] = _flushed(square * plan[DECAY2], exact[CENTER])
        return result


def flush_deferred_rows(table: AdamTable, backlog: Backlog, ids: NDArray[np.int64]) -> None:
    """Bring the rows `ids` up to date in place. The ids must be valid."""
    for array, rows in zip(table, current(table, backlog, ids), strict=True):
        array[ids] = rows
    backlog.last[ids] = backlog.num_steps


def flush_deferred(table: AdamTable, backlog: Backlog) -> None:
    """Bring all rows up to date in place, and empty the backlog."""
    flush_deferred_rows(table, backlog, np.arange(len(table.weight)))
    backlog.last[:] = 0


def defer(step: AdamStep, table: AdamTable, backlog: Backlog, ids: NDArray[np.int64], gradient: Floats) -> bool:
    """Apply a step to the rows `ids`, and defer it for the other rows.

    Return False, and change nothing, if the step cannot be deferred.
    """
    now = backlog.num_steps
    if now >= len(backlog.plans) or step.penalty or (now and backlog.flushes != (step.eps > _FLUSHING_EPS)):
        return False
    plans = backlog.plans[: now + 1].copy()
    plans[now] = 0
    plans[now, :SIZE] = 1, 1, 1, _CENTER_PER_EPS * step.eps
    if not _extend(plans.T, step, table.weight.dtype):
        return False
    flush_deferred_rows(table, backlog, ids)
    step_rows(step, table, ids, gradient)
    backlog.plans[: now + 1] = plans
    backlog.last[ids] = backlog.last[-1] = now + 1
    return True


def _extend(columns: NDArray[np.float64], step: AdamStep, dtype: np.dtype[np.floating]) -> bool:
    """Add a deferred step to the transposed plans, and return whether all are still within the error tolerance."""
    keep, decay1, decay2, center, size, error, *terms = columns
    # A regular step rounds these factors to the dtype, so a deferred step must round them too.
    keep *= dtype.type(step.keep)
    columns[SIZE:] *= dtype.type(step.keep)
    decay2 *= dtype.type(step.beta2)
    decay1 *= step.beta1
    decay1[decay1 < _TINY] = 0

    moves = decay1 != 0
    rate = step.lr * decay1 / np.sqrt(decay2)
    ratio = step.eps / np.sqrt(decay2) / center
    converges = moves & (ratio < 2)
    rest = rate.copy()
    for term in terms:
        term[converges] += rest[converges]
        rest[converges] *= 1 - ratio[converges]
    size[moves] += (np.abs(rate) / np.maximum(ratio, 1))[moves]
    error[moves] += (np.abs(rest) / np.minimum(ratio, 1))[moves]

    in_range = (keep >= _TINY) & (keep <= 1) & (decay2 >= _TINY) & (size <= 1 / _TINY)
    in_range &= (center >= _TINY) & (center <= 1 / _TINY)
    return bool(np.all(in_range & (error <= _TOLERANCE[dtype.itemsize] * size)))
