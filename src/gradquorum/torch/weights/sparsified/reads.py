"""A heuristic that detects when a program has switched from training a table to evaluating it.

While updates are deferred, each read of the table has some overhead. A flush takes one pass over the table, and makes
further reads cheap. We make that pass once the reads since the last optimizer step have cost as much as the pass would.

Costs are in units of the time that the pass spends on one element.
"""

from __future__ import annotations

import threading

LOOKUP_COST = 1 << 14
"""The Python overhead of one lookup."""
OPERATION_COST = 1 << 15
"""The Python overhead of an operation on the table other than a lookup."""
_MIN_BUDGET = 1 << 20
"""The lowest cost that triggers a pass, even for a small table.

After a pass, a table that was sparsified automatically may become a plain parameter again. That costs about this much.
"""
_FIRST_ALLOWANCE = LOOKUP_COST << 16
"""The cost of reads that we attribute to one training step, until we have measured a step. See `ReadCounter`."""


class ReadCounter:
    """Sums the overhead of the reads since a table's last update. It uses no clock, so runs are deterministic.

    A read that autograd records is usually part of training, but some programs also evaluate without `no_grad`. So
    recorded reads are ignored only until their total cost exceeds an *allowance*. The allowance is twice the cost of
    the recorded reads in the most expensive step so far.

    Attributes:
        trainer: the thread that last updated the table, or that created it.
        has_one_reader: whether only the `trainer` thread has read the table.
        num_lookups: the lookups that autograd has recorded since the last backward pass.
    """

    def __init__(self) -> None:
        self.trainer = threading.get_ident()
        self.has_one_reader = True
        self.num_lookups = 0
        self._cost = 0
        self._recorded_cost = 0
        self._allowance = 0

    @property
    def is_trainer(self) -> bool:
        """Whether the calling thread is the one that trains the table."""
        return threading.get_ident() == self.trainer

    def restart(self) -> None:
        """Reset the counter after an update."""
        self.trainer = threading.get_ident()
        self._allowance = max(self._allowance, 2 * self._recorded_cost)
        self._cost = 0
        self._recorded_cost = 0

    def allows(self, cost: int) -> bool:
        """Count a read that autograd records, and return whether it is within the allowance."""
        self._recorded_cost += cost
        return self._recorded_cost <= (self._allowance or _FIRST_ALLOWANCE)

    def add(self, cost: int, *, table_size: int) -> bool:
        """Count any other read. Once those have cost as much as a pass over the table, start over and return True."""
        self._cost += cost
        if self._cost < max(table_size, _MIN_BUDGET):
            return False
        self._cost = 0
        return True
