"""Notices when loading weights has left the program's `local_step` behind the accumulator's global step.

Every gradient is then stale. So are those of backup workers, and an operation does not know which worker runs it. But a
backup worker reads the step again after each gradient. So the evidence is a *streak*: stale gradients in a row, during
which the accumulator stays at one step.
"""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from gradquorum.core.errors import StaleGradientWarning, level_of_caller
from gradquorum.core.inputs.arrays import as_integer
from gradquorum.core.system.locks import new_lock
from gradquorum.core.values.receipts import ApplyReceipt, ApplyStatus
from gradquorum.core.values.text import printable

_MAX_FAR_BEHIND = 16
"""Warn if a streak has this many gradients that are at least two steps late. A backup worker adds at most one."""
_MAX_STALE = 128
"""Warn if a streak is this long. It is generous, because all workers are one step late while the chief updates."""

_lock = new_lock()
"""Guards the rare paths of all monitors. With a lock of its own, a handle to a server could not be pickled."""


@dataclass
class _Streak:
    global_step: int
    local_step: int = 0
    """The step of the latest gradient."""
    num_stale: int = 0
    num_far_behind: int = 0


class StepMonitor:
    """Passes gradients and steps on to a gradquorum accumulator, and warns once if it keeps dropping the gradients."""

    def __init__(self, accumulator: Any) -> None:
        self._acc = accumulator
        self._streak: _Streak | None = None
        self._has_backup_workers = False
        """Whether a streak has ever ended with an accepted gradient."""
        self._has_warned = False
        self._skipped = range(0)
        """The steps that restoring a checkpoint has skipped, until the first gradient arrives."""

    def apply(self, gradient: Sequence[object], local_step: Any) -> None:
        if self._skipped:
            with _lock:
                is_behind = local_step is not None and as_integer("local_step", local_step) in self._skipped
                if is_behind and self._acc.global_step == self._skipped.stop:
                    self._acc.set_global_step(self._skipped.start)  # This logs that the step was lowered.
                self._skipped = range(0)
        receipt = self._acc.apply_grad(*gradient, local_step=local_step)
        if receipt.status is ApplyStatus.STALE and receipt.lag > 0:
            self._count_stale(receipt)
        elif receipt and self._streak is not None:
            self._streak = None
            self._has_backup_workers = True

    def set_global_step(self, step: Any) -> None:
        self._acc.set_global_step(step)
        self._skipped = range(0)

    def restored(self, step_before: int) -> None:
        """Record that a checkpoint has replaced the global step.

        A program may count its steps anew in each run, or repeat the step at which it saved. The restored step would
        make its gradients stale. So the accumulator goes back to `step_before` if that saves the first gradient.
        """
        self._streak = None
        if self._skipped and step_before == self._skipped.stop:  # That step came from a checkpoint, too.
            step_before = self._skipped.start
        self._skipped = range(step_before, self._acc.global_step)

    def before_take(self, num_required: Any) -> None:
        """Warn if a whole quorum has just been dropped. A single training loop would now wait forever."""
        streak = self._streak
        if streak is None or streak.num_far_behind < 2 or self._has_backup_workers:
            return
        quorum = self._acc._check_take(num_required, False)
        is_current = self._acc.global_step == streak.global_step
        if is_current and self._acc.num_accumulated() < quorum <= streak.num_far_behind:
            self._warn(streak)

    def _count_stale(self, receipt: ApplyReceipt) -> None:
        with _lock:
            streak = self._streak
            if streak is None or streak.global_step != receipt.step:
                streak = self._streak = _Streak(receipt.step)
            streak.local_step = receipt.step - receipt.lag
            streak.num_stale += 1
            streak.num_far_behind += receipt.lag > 1
            self._has_warned |= streak.local_step == 0  # The accumulator itself warns about step 0.
        if streak.num_far_behind >= _MAX_FAR_BEHIND or streak.num_stale >= _MAX_STALE:
            self._warn(streak)

    def _warn(self, streak: _Streak) -> None:
        with _lock:
            if self._has_warned:
                return
            self._has_warned = True
        warnings.warn(
            f"{printable(self._acc.name)}: {streak.num_stale} gradients in a row were dropped as stale: the latest has "
            f"local_step={streak.local_step}, but the accumulator is at step {streak.global_step}. If you went back to "
            "earlier weights, as with load_weights, call set_global_step with their step, or pass local_step=None for "
            "the current step. This warning is shown once for each accumulator.",
            StaleGradientWarning,
            stacklevel=level_of_caller(),
        )
