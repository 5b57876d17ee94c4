"""The deferred Adam updates of a sparsified table.

Each `SparsifiedWeight` has one `DeferredUpdates`. The optimizer calls `step`, and the weight calls `read`, `use_rows`
or `prepare_full_access` before user code sees its values.
"""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable, Sequence

from torch import Tensor

from gradquorum.core.engine.dense_adam import AdamStep
from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.locks import new_rlock
from gradquorum.torch.explanation import FIRST_STEP
from gradquorum.torch.kernels.interface import AbstractDeferredTable
from gradquorum.torch.weights.base import memory_of, user_call_site
from gradquorum.torch.weights.sparsified.lockstep import Lockstep
from gradquorum.torch.weights.sparsified.reads import ReadCounter

_instances: weakref.WeakSet[DeferredUpdates] = weakref.WeakSet()
_parents_tables: list[AbstractDeferredTable | None] = []


class DeferredUpdates:
    """Tracks which rows of one table are out of date, and holds the state that is needed to update them.

    Attributes:
        lock: guards the table, because other threads may read during a step. It is also held while the weight or
            Adam's moments switch their `__class__` to or from our tensor subclasses.
        table: the memory of the weight and its moments, and the deferred steps. It is None unless there are any.
        is_on_gpu: whether the table was on a GPU when its updates were last deferred.
        current: a plain tensor that shares the weight's memory after a flush, or None. It speeds up lookups while the
            model is being evaluated.
        full_access: describes the first operation since the last step that used the whole table, or is None.
        is_compiled: whether compiled code has used the table. Making the table plain would then compile that again.
        reads: counts the reads since the last step.
        lockstep: keeps the table identical on all `DistributedDataParallel` ranks if only this rank flushes. It is None
            unless the other ranks may defer updates in the next step.
    """

    owns_table = True
    """Whether this process updates the table. It is False in a pool's worker or a forked child, which only read it."""

    def __init__(self) -> None:
        self.lock = new_rlock()
        self.table: AbstractDeferredTable | None = None
        self.is_on_gpu = False
        self.current: Tensor | None = None
        # Setting `full_access` makes the first step update all rows. This matters when resuming from a checkpoint: the
        # original run updated all rows in the step after the save, and the resumed run must round the same way.
        self.full_access: str | None = FIRST_STEP
        self.is_compiled = False
        self.reads = ReadCounter()
        self.lockstep: Lockstep | None = None
        _instances.add(self)

    @property
    def is_private(self) -> bool:
        """Whether no other process reads these rows, so a flush is safe at any time.

        A table that is shared between processes uses a subclass of `DeferredUpdates`.
        """
        return type(self) is DeferredUpdates

    def begin(self, table: AbstractDeferredTable) -> None:
        """Start deferring updates.

        Every tensor that shares the table's memory must be a `Watched`.
        """
        self.is_on_gpu = table.kernels.is_gpu
        self.table = table

    def record_reading_thread(self) -> None:
        """Record a read by the calling thread, unless that thread trains the table.

        While a model is being evaluated, gradquorum may turn the weight back into a plain parameter. A read by any
        thread other than the training thread disables that optimization.
        """
        if self.reads.trainer != threading.get_ident() and self.reads.has_one_reader:
            with self.lock:
                self.reads.has_one_reader = False

    def note_update(self) -> None:
        """Reset the record of reads, because a step has been taken."""
        self.full_access = None
        self.current = None
        self.lockstep = None
        self.reads.restart()

    def step(self, step: AdamStep, ids: Tensor, values: Tensor) -> bool:
        """Update the given rows, and defer the other rows' updates. If deferring is impossible, return False."""
        with self.lock:
            table = self.table
            if table is None:
                return False
            steps = [(table, step, ids, values)]
            try:
                if table.kernels.step_deferred(steps)[0]:
                    return True
                table.flush()
                return table.kernels.step_deferred(steps)[0]
            finally:
                self._flush_again_if_interrupted(table)

    @classmethod
    def step_together(cls, steps: Sequence[RowStep], num_locked: int = 0) -> list[bool]:
        """Try to update several tables in one call, and return for each table whether its step was taken.

        The method recurses once per table to take its lock, so pass at most a few dozen tables. The tables must have
        the same kernels, and must not be shared with a worker pool.
        """
        if num_locked < len(steps):  # Unlike an `ExitStack`, nested `with` statements leave no lock held after Ctrl-C.
            with steps[num_locked][0].lock:
                return cls.step_together(steps, num_locked + 1)
        tasks = []
        for deferred, step, ids, values in steps:
            if (table := deferred.table) is None:
                return [False] * len(steps)
            tasks.append((table, step, ids, values))
        try:
            return tasks[0][0].kernels.step_deferred(tasks) if tasks else []
        finally:
            for one, task in zip(steps, tasks, strict=True):
                one[0]._flush_again_if_interrupted(task[0])  # noqa: SLF001

    def _flush_again_if_interrupted(self, table: AbstractDeferredTable) -> None:
        """Flush again if a signal handler flushed the table just before the step's kernel ran.

        Such a handler may save the model, for example, and keep plain tensors that share the table's memory. The kernel
        then defers more updates. Plain tensors do not trigger a flush, so they would show out-of-date rows.
        """
        if self.table is None:
            self.table = table
            self.flush()

    def read(self, ids: Tensor) -> Tensor | None:
        """Return up-to-date copies of some rows, leaving the table unchanged. Return None if no update is deferred."""
        with self.lock:
            table = self.table
            return None if table is None else table.current_rows(ids)

    def flush(self) -> None:
        """Bring all rows up to date, and drop this object's references to the table's memory."""
        with self.lock:
            table = self.table
            if table is not None:
                if self.lockstep is not None:
                    self.lockstep.save(table)
                table.flush()
            self.current = None
            self.table = None

    def prepare_full_access(self, tensor: Tensor, what: str) -> None:
        """Bring all rows up to date for an operation that may access any row. `what` names it in the exit report."""
        self.record_full_access(what)
        self.flush()

    def use_rows(self, tensor: Tensor, ids: Tensor) -> None:
        """Bring the rows `ids` up to date before a write to them. If `tensor` is a moment, flush the whole table."""
        with self.lock:
            table = self.table
            if table is None:
                return
            if is_weight_of(table, tensor):
                table.flush_rows(ids)
            else:
                self.prepare_full_access(tensor, "a write to the optimizer's state")

    def record_full_access(self, what: str) -> None:
        """Record that the operation `what` has used the whole table. The next step then updates all rows."""
        self.record_reading_thread()
        if self.full_access is None:
            self.full_access = f"{what} at {user_call_site()}"


RowStep = tuple[DeferredUpdates, AdamStep, Tensor, Tensor]
"""A table's `DeferredUpdates`, followed by the arguments of its `step` method."""


def is_weight_of(table: AbstractDeferredTable, tensor: Tensor) -> bool:
    """Return whether a tensor shares the memory of a table's weight, rather than that of a moment."""
    memory = memory_of(tensor)
    return (memory.data_ptr(), memory.shape) == (table.address, table.shape)


def flush_if_private(
    deferred: DeferredUpdates, _: object, is_finalizing: Callable[[], bool] = sys.is_finalizing
) -> None:
    """Flush a table that no other process reads. This is a callback for weak references.

    At exit, it can run after this module's globals have been set to None. So it reads none of them first.
    """
    if not is_finalizing() and deferred.table is not None and deferred.is_private:
        deferred.flush()


def use_all_tables(what: str) -> None:
    """Bring the rows of all tables in this process up to date."""
    for deferred in list(_instances):
        deferred.record_full_access(what)
        deferred.flush()


def flush_tables_on_gpus() -> None:
    """Bring the rows of all tables on a GPU up to date."""
    for deferred in list(_instances):
        if deferred.is_on_gpu:
            deferred.flush()


def _before_fork() -> None:
    """Flush in the parent. A flush in the child would trigger copy-on-write of the table and its moments."""
    for deferred in list(_instances):
        # Flush only if the training thread forks. Other threads fork at unpredictable steps, and a flush changes
        # rounding, so flushing for them would make runs nondeterministic.
        if deferred.is_private and deferred.reads.is_trainer and not deferred.is_on_gpu:
            deferred.record_full_access("a fork")
            deferred.flush()


def _after_fork_in_child() -> None:
    """Forget the tables on a GPU. The child cannot use CUDA, so it must neither flush them nor free their memory."""
    for deferred in list(_instances):
        if deferred.is_on_gpu:
            _parents_tables.append(deferred.table)
            deferred.table = None


at_fork(before=_before_fork, after_in_child=_after_fork_in_child)
