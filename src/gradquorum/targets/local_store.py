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
from gradquorum.core.errors import ClosedError, UnavailableError
from gradquorum.core.host import control
from gradquorum.core.inputs.specs import Options
from gradquorum.core.rounds.records import Merged
from gradquorum.core.system.clock import Deadline
from gradquorum.core.system.locks import new_rlock
from gradquorum.core.system.memory import available_bytes
from gradquorum.core.system.signals import HeldSignals
from gradquorum.core.values import norms
from gradquorum.tables import checkpoint
from gradquorum.tables.initializers import Initializer
from gradquorum.tables.settings import Init, Settings
from gradquorum.tables.table import Table, as_matrix
from gradquorum.tables.view import Rows, TableView
from gradquorum.targets.interface import AbstractTarget
from gradquorum.targets.store import AbstractReader, AbstractStore, Update, Wanted, check_fit, check_round_fits


class LocalReader(AbstractReader):
    """Reads the tables in place, in any process and without a lock. Nothing waits here."""

    def __init__(self, view: TableView, engine: str | None) -> None:
        self._view = view
        self._engine = engine

    @property
    def step(self) -> int:
        return self._view.step

    def lookup(self, ids: Wanted, timeout: float | None) -> Rows:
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


class LocalStore(AbstractStore):
    """Keeps the tables in this process, or in shared memory if the round is a server's.

    Guarded by ``_lock``: the tables, their step, ``_num_loads`` and ``saved_in``.
    """

    def __init__(self, target: AbstractTarget, options: Options, settings: Settings) -> None:
        """Make tables of zeros at the round's step."""
        needed = sum(Table.num_bytes(*table, settings.optimizers[name]) for name, table in settings.tables.items())
        check_fit(needed, available_bytes())
        self._target, self._options, self._settings = target, options, settings
        self._view = (
            TableView(settings.tables) if target.address is None else TableView.in_shared_memory(settings.tables)
        )
        self._tables = {name: Table(array, settings.optimizers[name]) for name, array in self._view.arrays.items()}
        self._lock, self._num_loads = new_rlock(), 0
        self.saved_in = set()
        self._view.step = target.control(control.GlobalStep())
        self.reader = LocalReader(self._view, options.engine)
        self._end = weakref.finalize(self, self._view.end)

    def start(self, inits: Mapping[str, Init], seed: int) -> None:
        folder = self._settings.folder
        if folder is not None and checkpoint.has_checkpoint(folder):
            self.restore(folder)
            return
        for name, init in inits.items():
            if isinstance(init, Initializer):
                self._tables[name].draw(init, seed, name)
            elif init is not None:
                self._view.arrays[name][...] = init
        self._target.control(control.BindParameters())
        self._target.control(control.Publish(self._view.step))

    def close(self) -> None:
        self._end()

    def update(self, num_required: int, timeout: float | None) -> Update:
        deadline = Deadline(timeout)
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
                    if num_loads != self._num_loads and not self._follows_load(record.step):
                        continue
                    self._apply(record.step, gradients)
                    return record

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
            check_round_fits(name, table.shape[1:], values.shape[1:])
            gradients.append(_Gradient(table, table.optimizer.learning_rate(merged.step), indices, values))
        if self._settings.max_norm is not None:
            factor = norms.Norm.of(norms.norm_of(one.values) for one in gradients).factor(self._settings.max_norm)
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
        self.saved_in.clear()
        with contextlib.suppress(ClosedError):  # then no worker waits for it
            self._target.control(control.Publish(step))

    def assign(self, name: str, ids: NDArray[np.int64] | None, rows: NDArray[Any]) -> None:
        with self._lock:
            self._view.check()
            self.saved_in.clear()
            self._view.arrays[name][... if ids is None else ids] = rows

    def export(self, name: str) -> NDArray[Any]:
        with self._lock:
            return self.reader.lookup({name: None}, None)[name]

    def save(self, folder: str) -> None:
        with HeldSignals() as signals, self._lock:
            self._view.check()
            signals.hold()  # a handler that saves would wait for this save's lock on the folder
            step, tables = self._view.step, self._tables
            checkpoint.save(folder, lambda: checkpoint.Manifest(step, checkpoint.write_tables(folder, tables)))
            self.saved_in.add(folder)

    def restore(self, folder: str) -> None:
        with HeldSignals() as signals, self._lock:
            self._view.check()
            signals.hold()
            with checkpoint.opened(folder, self._settings) as manifest:
                checkpoint.verify_tables(folder, manifest, self._tables)
                self._target.control(control.BindParameters())  # raises if the group is closed
                try:
                    checkpoint.load_tables(folder, manifest, self._tables)
                except Exception as error:  # it was read a moment ago
                    self.close()
                    raise UnavailableError(
                        f"load: {folder} failed while it was copied, and these parameters are closed: {error}"
                    ) from error
            self._num_loads += 1
            self.saved_in = {folder}
            self._view.step = manifest.step
            self._target.control(control.RollBack(manifest.step))
