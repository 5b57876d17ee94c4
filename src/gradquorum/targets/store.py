"""Parameters on one machine: tables that the chief updates from its round, and that workers read in place."""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine import get_engine
from gradquorum.core.errors import ClosedError, InvalidArgumentError, ResourceExhaustedError, UnavailableError
from gradquorum.core.host import control
from gradquorum.core.inputs.specs import Options
from gradquorum.core.rounds.records import Merged
from gradquorum.core.system.clock import Deadline
from gradquorum.core.system.locks import new_lock, new_rlock, try_acquire
from gradquorum.core.system.memory import available_bytes
from gradquorum.core.system.signals import HeldSignals
from gradquorum.core.values import norms
from gradquorum.tables import checkpoint
from gradquorum.tables.initializers import Initializer
from gradquorum.tables.settings import Init, Settings
from gradquorum.tables.table import Table, as_matrix
from gradquorum.tables.view import Rows, TableView
from gradquorum.targets.interface import AbstractTarget


class Update(NamedTuple):
    """The record of one update.

    Attributes:
        step: the step of the round: that of the parameters before the update.
        num_gradients: the gradients in it.
        workers: the named workers that contributed, sorted, numbers before strings.
    """

    step: int
    num_gradients: int
    workers: tuple[int | str, ...]


class Reader:
    """Reads the tables, in any process and without a lock. Its arguments have been checked."""

    def __init__(self, view: TableView, engine: str | None) -> None:
        self._view = view
        self._engine = engine

    @property
    def step(self) -> int:
        return self._view.step

    def lookup(self, ids: Mapping[str, NDArray[np.int64] | None], timeout: float | None) -> Rows:
        """Return copies of rows; None stands for all. Nothing waits here."""
        self._view.check()
        step, gather, arrays = self._view.step, get_engine(self._engine).gather_rows, {}  # the step before the rows
        for name, wanted in ids.items():
            table = self._view.arrays[name]
            if wanted is None:
                arrays[name] = table.copy()
            else:  # on one thread: the other cores have workers of their own
                arrays[name] = gather(as_matrix(table), wanted.ravel(), 1).reshape(wanted.shape + table.shape[1:])
        return Rows(arrays, step)


class _Gradient(NamedTuple):
    """The merged gradient of one table, ready to be applied."""

    table: Table
    lr: float
    indices: NDArray[np.int64] | None
    values: NDArray[Any]


class Store:
    """Changes the tables, in the process that made them. Its arguments have been checked.

    Guarded by ``_lock``: the tables, their step, ``_num_loads`` and ``_saved_in``, the folders that the tables have not
    changed since they were saved to or loaded from. ``_taking`` keeps updates in the order of their rounds, and is held
    while one waits.
    """

    def __init__(self, target: AbstractTarget, options: Options, settings: Settings) -> None:
        """Make tables of zeros at the round's step.

        Raises:
            ResourceExhaustedError: they do not fit into memory.
        """
        needed = sum(Table.num_bytes(*table, settings.optimizers[name]) for name, table in settings.tables.items())
        available = available_bytes()
        if needed > available:
            raise ResourceExhaustedError(
                f"Parameters: expected tables that fit into the {available} bytes of memory left, got {needed} bytes "
                "with the optimizer's state; take fewer rows, or RowWiseAdagrad, whose state is small",
                needed_bytes=needed,
            )
        self._target, self._options, self._max_norm = target, options, settings.max_norm
        self._view = (
            TableView(settings.tables) if target.address is None else TableView.in_shared_memory(settings.tables)
        )
        self._tables = {name: Table(array, settings.optimizers[name]) for name, array in self._view.arrays.items()}
        self._lock, self._taking, self._num_loads = new_rlock(), new_lock(), 0
        self._saved_in: set[str] = set()
        self._view.step = target.control(control.GlobalStep())
        self.reader = Reader(self._view, options.engine)
        self.close = weakref.finalize(self, self._view.end)

    def initialize(self, inits: Mapping[str, Init], seed: int) -> None:
        """Give the tables their first values, and publish their step."""
        for name, init in inits.items():
            if isinstance(init, Initializer):
                self._tables[name].draw(init, seed, name)
            elif init is not None:
                self._view.arrays[name][...] = init
        self._target.control(control.BindParameters())
        self._target.control(control.Publish(self._view.step))

    def update(self, num_required: int, timeout: float | None) -> Update:
        """Take a round, step the tables by it, and publish the next step."""
        deadline = Deadline(timeout)
        [acquired] = try_acquire(self._taking)
        if not acquired:
            raise InvalidArgumentError("update: expected one at a time, and another one is at work")
        try:
            while True:
                self._view.check()
                with HeldSignals() as signals:
                    with self._lock:
                        self._follow_round()
                        num_loads = self._num_loads
                    left = None if timeout is None else deadline.left()
                    prepare = functools.partial(self._prepare, signals=signals)
                    record, gradients = self._target.take(num_required, left, False, prepare)
                    with self._lock:
                        if num_loads == self._num_loads or self._follows_load(record.step):
                            self._apply(record.step, gradients)
                            return record
        finally:
            self._taking.release()

    def _follow_round(self) -> None:
        """Adopt a step that was changed through the group: else all gradients of these rows would be stale."""
        step = self._target.control(control.GlobalStep())
        if step != self._view.step and not self._target.control(control.NumUndelivered()):
            self._publish(step)

    def _prepare(self, merged: Merged, signals: HeldSignals) -> tuple[Update, list[_Gradient]]:
        """Do all that may fail. Until this returns the round is not delivered, and an error or Ctrl-C keeps it."""
        self._view.check()
        gradients = []
        for number, ((name, table), member) in enumerate(zip(self._tables.items(), merged.members, strict=True)):
            if number in merged.left_out:
                continue
            indices, values = member[:2] if isinstance(member, tuple) else (None, member)
            if values.shape[1:] != table.shape[1:]:
                raise InvalidArgumentError(
                    f"update: {name}: expected rows of shape {list(table.shape[1:])}, got {list(values.shape[1:])} in "
                    "a round that began before these Parameters were made; drop it with the group's take"
                )
            gradients.append(_Gradient(table, table.optimizer.learning_rate(merged.step), indices, values))
        if self._max_norm is not None:
            factor = norms.Norm.of(norms.norm_of(one.values) for one in gradients).factor(self._max_norm)
            if factor is not None:
                gradients = [one._replace(values=norms.scale(one.values, factor)) for one in gradients]
        signals.hold()
        return Update(merged.step, merged.num_gradients, merged.workers), gradients

    def _follows_load(self, step: int) -> bool:
        """Tell whether a round was detached after the last load. One from before belongs to other parameters."""
        return step == self._view.step and self._target.control(control.GlobalStep()) == step + 1

    def _apply(self, step: int, gradients: list[_Gradient]) -> None:
        engine = get_engine(self._options.engine)
        for table, lr, indices, values in gradients:
            table.update(engine, lr, indices, values, self._options.num_threads)
        self._publish(step + 1)

    def _publish(self, step: int) -> None:
        self._view.step = step
        self._saved_in.clear()
        with contextlib.suppress(ClosedError):  # then no worker waits for it
            self._target.control(control.Publish(step))

    def assign(self, name: str, ids: NDArray[np.int64] | None, rows: NDArray[Any]) -> None:
        """Replace rows, or with None all. The optimizer's state stays."""
        with self._lock:
            self._view.check()
            self._saved_in.clear()
            self._view.arrays[name][... if ids is None else ids] = rows

    def export(self, name: str) -> NDArray[Any]:
        """Return a copy of a table as it is between two updates."""
        with self._lock:
            return self.reader.lookup({name: None}, None)[name]

    def save(self, folder: str) -> None:
        """Write a checkpoint between two updates."""
        with HeldSignals() as signals, self._lock:
            self._view.check()
            signals.hold()  # a handler that saves would wait for this save's lock on the folder
            checkpoint.save_tables(folder, self._view.step, self._tables)
            self._saved_in.add(folder)

    def save_changes(self, folder: str) -> None:
        """Save if the tables have changed. A program that only read must not replace another's newer checkpoint."""
        with self._lock:
            if folder not in self._saved_in:
                self.save(folder)

    def restore(self, folder: str) -> None:
        """Verify a checkpoint, copy it into the tables, and take the round back to its step."""
        with HeldSignals() as signals, self._lock:
            self._view.check()
            signals.hold()
            with checkpoint.verified(folder, self._tables) as manifest:
                self._target.control(control.BindParameters())  # raises if the group is closed
                try:
                    checkpoint.load_tables(folder, manifest, self._tables)
                except Exception as error:  # it was read a moment ago
                    self.close()
                    raise UnavailableError(
                        f"load: {folder} failed while it was copied, and these parameters are closed: {error}"
                    ) from error
            self._num_loads += 1
            self._saved_in = {folder}
            self._view.step = manifest.step
            self._target.control(control.RollBack(manifest.step))
