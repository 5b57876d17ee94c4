"""`Parameters`: the tables of a group, updated where its round lives."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal, Self, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradquorum.api.autosave import Autosave, wait_for_dropped
from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core.errors import InvalidArgumentError, ParametersClosedError, ResourceExhaustedError, UnavailableError
from gradquorum.core.inputs.arguments import check_choice, check_count, check_timeout
from gradquorum.core.inputs.arrays import as_integer
from gradquorum.core.system.locks import new_lock, try_acquire
from gradquorum.core.system.support import require_keyed_tables
from gradquorum.core.values.norms import check_max_norm
from gradquorum.tables import settings
from gradquorum.tables.checkpoint import check_names, has_checkpoint
from gradquorum.tables.keyed import KeyedRows
from gradquorum.tables.optimizers import RowOptimizer
from gradquorum.tables.view import AbstractReader, Rows
from gradquorum.targets.store import AbstractStore, Update

R = TypeVar("R")


class Parameters:
    """A table for each member of a group, with an optimizer that steps only the rows of each merged gradient.

    Workers call `lookup` and apply their gradients to the group. The chief, which made the parameters, calls `update`,
    or gives them to `SyncReplicas` as ``update=``. With a server the tables are in shared memory; on Ray each shard
    holds its share of them. There this object pickles as a handle that only reads.

    If a group on Ray has parameters already, as after the death of its chief, this attaches to them and draws nothing.
    They then last until all their makers have closed. When a shard dies, all go back to the last checkpoint: `update`
    raises `UnavailableError` with that `step`, once, and so does an `assign`, `export` or `save` that comes before it.
    Without `checkpoint` they are lost, and every call says so until a `load`.

    From now on the group drops a gradient of a future step as stale: it was computed before a `load`.

    Args:
        group: an `AccumulatorGroup` whose members are float32 or float64, and have known shapes or are keyed.
        optimizer: one of `gradquorum.optim` for all members, or a mapping with one for each.
        init: the first values, for all members or as a mapping by member: None or left out for zeros, an array, which
            is copied, `gradquorum.init.Uniform` or `gradquorum.init.Normal`.
        seed: any integer. A drawn value depends only on it, the member, the id and the column.
        max_norm: scale each merged gradient down so that its global norm is at most this.
        checkpoint: a folder for this training alone. If it holds a checkpoint, that is loaded in place of `init`. On
            Ray all nodes must reach it, and the first `update` saves there if it is empty.
        checkpoint_every: save there whenever the step is a multiple of this. With None, any changes are saved by
            `close`, or else when this object is dropped or the program ends. These automatic saves replace neither
            another training's checkpoint nor finite numbers by NaNs or infinities: they raise `CheckpointError`.
        admit_after: for all keyed members, or a mapping by member: an id gets its row once so many updates
            have held it. Its earlier gradients are dropped.
        evict_after: likewise: an id that so many updates in a row have not held is forgotten, with its row, state and
            count. None for never.

    Raises:
        InvalidArgumentError: an argument is invalid, or the checkpoint is damaged or of other tables.
        ResourceExhaustedError: the tables and the optimizer's state do not fit into memory.
        OSError: the folder cannot be made or read.

    Threads:
        All methods may be called from any thread, `update` from one at a time. A lookup takes no lock, so it may
        overlap an update and return rows of two steps. Under ``staleness="strict"`` a gradient of such rows is always
        dropped; under other policies it counts as late.

    Example:
        >>> import gradquorum as gq
        >>> group = gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (1000, 2), "MEAN_BY_COUNT")})
        >>> params = gq.Parameters(group, gq.optim.SGD(0.5))
        >>> rows = params.lookup({"emb": [7, 3]})
        >>> _ = group.apply({"emb": ([7, 3], rows["emb"] - 1)}, local_step=rows.step)
        >>> params.update(1)
        Update(step=0, num_gradients=1, workers=())
        >>> params.lookup({"emb": [3, 4]})["emb"]
        array([[0.5, 0.5],
               [0. , 0. ]], dtype=float32)
    """

    def __init__(
        self,
        group: AccumulatorGroup,
        optimizer: RowOptimizer | Mapping[str, RowOptimizer],
        *,
        init: Any = None,
        seed: int = 0,
        max_norm: float | None = None,
        checkpoint: str | os.PathLike[str] | None = None,
        checkpoint_every: int | None = None,
        admit_after: int | Mapping[str, int] = 1,
        evict_after: int | Mapping[str, int | None] | None = None,
    ) -> None:
        _check_group(group)
        tables = settings.check_tables(group._spec.members)
        optimizers, inits = settings.check_optimizers(tables, optimizer), settings.check_inits(tables, init)
        seed = as_integer("seed", seed)
        keyings = settings.check_keyings(tables, init, seed, admit_after, evict_after)
        if group._target.address is None and any(spec.is_keyed for spec in tables.values()):
            require_keyed_tables()
        if max_norm is not None:
            max_norm = check_max_norm(max_norm)
        folder = None if checkpoint is None else settings.check_folder("checkpoint", checkpoint)
        if checkpoint_every is not None:
            checkpoint_every = check_count("checkpoint_every", checkpoint_every, or_none=True)
            if folder is None:
                raise InvalidArgumentError("checkpoint_every: expected checkpoint=, a folder, beside it; got None")
        if folder is not None:
            check_names(tables)
            wait_for_dropped()
            os.makedirs(folder, exist_ok=True)
        checked = settings.Settings(tables, optimizers, max_norm, folder, group._spec.options, keyings)
        with memory_for("the tables and the optimizer's state"):
            store = group._target.make_store(checked)
            is_saved = store.start(inits, seed)
        self._attach(tables, store.reader)
        self._store: AbstractStore | None = store
        self._has_attached = not is_saved
        self._group, self._maker, self._updating = group, os.getpid(), new_lock()
        if folder is not None:
            self._autosave: Autosave | None = Autosave(self, store, folder, checkpoint_every, is_saved)

    def _attach(self, tables: dict[str, settings.TableSpec], reader: AbstractReader) -> None:
        """Make this a handle that only reads."""
        self._tables = tables
        self._reader: AbstractReader | None = reader
        self._store = self._autosave = None
        self._maker, self._last_step, self._num_assigns = 0, 0, 0

    # Reading

    def lookup(
        self, ids: Mapping[str, Any], *, timeout: float | None = None, missing: Literal["init", "zeros"] = "init"
    ) -> Rows:
        """Return copies of rows, at least as new as the last step that this process saw published.

        Args:
            ids: by member, integers of any shape, in any order and repeated or not; None for the whole member.
            timeout: seconds, 0 or more; None for no limit. A lookup waits for a load, and on Ray for an update.
            missing: what an id reads as that a keyed member has no row for: the row that it would begin with, or zeros.
                A lookup never adds an id.

        Returns:
            A mapping of writable arrays `[*ids.shape, *row]`. Its `step` is the oldest step that any row is from.

        Raises:
            InvalidArgumentError: a member is unknown, or an id is outside its table.
            UnavailableError: the process that made the parameters has died; on Ray, they are lost.
            DeadlineExceededError: the timeout has passed.
            ClosedError: this handle is closed, or that of their maker.
        """
        if not isinstance(ids, Mapping):
            raise InvalidArgumentError(
                f"lookup: expected a mapping of members to ids, such as {{{next(iter(self._tables))!r}: ids}}, got "
                f"{type(ids).__name__}"
            )
        checked, draws_missing = {}, check_choice("missing", missing, ("init", "zeros")) == "init"
        for name, wanted in ids.items():
            table = settings.check_member("lookup", self._tables, name)
            checked[name] = settings.check_wanted(f"lookup: {name}", table, wanted)
        try:
            source = self._open_store("lookup") if self._is_maker else self._open_reader()
            return source.lookup(checked, check_timeout(timeout), draws_missing)
        except MemoryError as error:
            raise _no_memory("the rows", error) from error

    def export(self, name: str) -> NDArray[Any]:
        """Return a copy of a member's whole table, `[rows, *row]`. For the maker it is all of one step.

        Errors are those of `lookup`.
        """
        settings.check_wanted(f"export: {name}", settings.check_member("export", self._tables, name), None)
        return self._read(f"a copy of {name!r}", lambda reader: reader.lookup({name: None}, None)[name])

    def export_rows(self, name: str, since: int | None = None) -> KeyedRows:
        """Return the ids of a keyed member with copies of their rows. For the maker they are all of one step.

        Args:
            name: the member.
            since: the `clock` of the last export, for only the rows whose last update is at least that; None for all.
                After a `load`, export all.

        Raises:
            InvalidArgumentError: the member is not keyed. Other errors are those of `lookup`.
        """
        settings.check_keyed("export_rows", self._tables, name, "call export for that")
        first = None if since is None else as_integer("since", since)
        return self._read(f"the rows of {name!r}", lambda reader: reader.export_rows(name, first))

    def num_rows(self, name: str) -> int:
        """Return the rows of a member; for a keyed one, the ids that have one now. Errors are those of `lookup`."""
        table = settings.check_member("num_rows", self._tables, name)
        return self._read("counting", lambda reader: reader.num_rows(name)) if table.is_keyed else table.shape[0]

    def contains(self, name: str, ids: Any) -> NDArray[np.bool_]:
        """Tell for ids of any shape whether a keyed member has a row for each. One that waits for admission has none.

        Raises:
            InvalidArgumentError: the member is not keyed. Other errors are those of `lookup`.
        """
        table = settings.check_keyed("contains", self._tables, name, "that has a row for each id below its size")
        checked = settings.check_ids(f"contains: {name}", table, ids)
        return self._read("the search", lambda reader: reader.contains(name, checked))

    def _read(self, what: str, read: Callable[[AbstractReader], R]) -> R:
        reader = self._open_reader()
        with memory_for(what):
            return self._open_store("export").between_updates(lambda: read(reader)) if self._is_maker else read(reader)

    @property
    def step(self) -> int:
        """The step of the parameters: one more than that of the last round that was applied to them."""
        return self._last_step if self._reader is None else self._reader.step

    # Writing

    def update(self, num_required: int, *, timeout: float | None = None) -> Update:
        """Take a round, step every member that is in it, and publish the next step. Then every lookup sees it.

        Args:
            num_required: gradients to wait for, 1 or more.
            timeout: seconds, 0 (do not wait) or more; None for no limit.

        Returns:
            A record with the round's `step`, `num_gradients` and `workers`.

        Raises:
            InvalidArgumentError: an argument is invalid, or this handle only reads. Nothing has changed. The same holds
                for the errors of `AccumulatorGroup.take` and of a function given as `lr`: the round is kept.
            OSError: the step is made and published, but its checkpoint could not be written, or was refused with
                `CheckpointError`. The old one is unchanged. The first update tries the folder before it takes a round.
            ResourceExhaustedError: a keyed member has no memory to grow. Nothing has changed, and the round is kept.
            UnavailableError: on Ray, a shard has died. If its `step` is set, call again to go on from that checkpoint.

        Threads:
            Blocks. Ctrl-C interrupts the wait; from the first row that is written until the step is published, it is
            held back, like the handlers of other signals.
        """
        store, autosave = self._open_store("update"), self._autosave
        num_required, timeout = self._group._check_take(num_required, False), check_timeout(timeout)
        [acquired] = try_acquire(self._updating)
        if not acquired:
            raise InvalidArgumentError("update: expected one at a time, and another one is at work")
        try:
            if autosave is not None:
                autosave.before_update()
            record = store.update(num_required, timeout)
        finally:
            self._updating.release()
        if autosave is not None:
            autosave.after_update(record.step + 1)
        return record

    def assign(self, name: str, ids: Any, rows: Any) -> None:
        """Replace rows of a member, as for a warm start. The step and the optimizer's state stay.

        A keyed member admits the ids at once, and their age begins anew.

        Args:
            name: the member.
            ids: integers of any shape, or None for all rows. Of repeated ids the last counts.
            rows: `[*ids.shape, *row]`. They are cast to the member's dtype.

        Raises:
            InvalidArgumentError: the arguments do not fit the table, or this handle only reads. Nothing has changed.
        """
        store, table = self._open_store("assign"), settings.check_member("assign", self._tables, name)
        ids = settings.check_wanted(f"assign: {name}", table, ids)
        shape = table.shape if ids is None else ids.shape + table.shape[1:]
        rows = settings.check_rows(f"assign: {name}: rows", shape, table.dtype, rows, casts=True)
        with self._editing():
            store.assign(name, ids, rows)

    def remove(self, name: str, ids: Any) -> None:
        """Forget ids of a keyed member, with their rows, their optimizer state and their counts.

        An id that a later update holds begins anew. Checkpoints and exports from before still have the ids.

        Args:
            name: the member.
            ids: integers of any shape, or a set or an iterator of them. They may repeat, or be absent already.

        Raises:
            InvalidArgumentError: the member is not keyed, the ids are no integers, or this handle only reads. Nothing
                has changed.
        """
        store = self._open_store("remove")
        table = settings.check_keyed("remove", self._tables, name, "overwrite its rows with assign")
        checked = settings.check_ids(f"remove: {name}", table, settings.listed(ids))
        with self._editing():
            store.remove(name, checked.ravel())

    @contextlib.contextmanager
    def _editing(self) -> Iterator[None]:
        """Count a change that is no update, so that replicas and automatic saves notice it."""
        self._num_assigns += 1
        try:
            yield
        finally:
            if self._autosave is not None:
                self._autosave.edited()

    # Checkpoints

    def save(self, folder: str | os.PathLike[str]) -> None:
        """Write rows, optimizer state and step to a folder, between two updates. It works after the group has closed.

        The folder is made if necessary, and holds the old checkpoint or the new one at any moment. Unlike an automatic
        save, this replaces any checkpoint, by any numbers.

        Raises:
            OSError: it could not be written. The old checkpoint is unchanged.
            InvalidArgumentError: `folder` is not a path, or this handle only reads.
        """
        store, path = self._open_store("save"), settings.check_folder("folder", folder)
        check_names(self._tables)
        if self._autosave is not None and self._autosave.folder == path:
            self._autosave.save(is_automatic=False)
        else:
            store.save(path, is_automatic=False)

    def load(self, folder: str | os.PathLike[str]) -> None:
        """Go back to a checkpoint: restore rows and optimizer state, and set and publish its step.

        The group's open, deferred and undelivered rounds are discarded; workers' loops go on from the restored step.
        Only names, shapes, dtypes and kinds of optimizer must match, so learning rates may differ.
        The load needs extra memory for one file of 64 MB, and one bit for each row.

        Raises:
            InvalidArgumentError: the checkpoint is damaged, foreign or of other tables, or this handle only reads.
                Nothing has changed: all of it is verified first.
            OSError: it could not be read. Nothing has changed.
            ClosedError: the group is closed. Nothing has changed.
        """
        store, path = self._open_store("load"), settings.check_folder("folder", folder)
        wait_for_dropped()
        with memory_for("a file of the checkpoint"):
            store.restore(path)
        if self._autosave is not None:
            (self._autosave.mark_saved if self._autosave.folder == path else self._autosave.edited)()

    # Closing and pickling

    def close(self) -> None:
        """Close this handle, and if it made the parameters, all others. The group stays open. Twice does nothing.

        Raises:
            OSError: with `checkpoint` and no `checkpoint_every`, the save failed. Nothing is closed, so `save` can
                keep the tables elsewhere. After a `CheckpointError`, a second `close` gives them up.
            UnavailableError: on Ray, that save found that a shard had died. It is closed all the same.
        """
        if self._is_maker and self._autosave is not None:
            try:
                self._autosave.finish()
            except UnavailableError:
                self._close()
                raise
        self._close()

    def _close(self) -> None:
        self._last_step = self.step
        if self._autosave is not None:
            self._autosave.stop()
        if self._is_maker and self._store is not None:
            self._store.close()
        self._reader = self._store = self._autosave = None  # the memory goes with them

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __reduce__(self) -> tuple[object, ...]:
        return read_only, (type(self), self._tables, self._open_reader())

    def __repr__(self) -> str:
        shapes = {name: table.shape for name, table in self._tables.items()}
        return f"<Parameters {shapes}: {'closed' if self._reader is None else f'step {self.step}'}>"

    @property
    def _is_maker(self) -> bool:
        return self._maker == os.getpid()

    def _open_reader(self) -> AbstractReader:
        reader = self._reader
        if reader is None:
            raise ParametersClosedError("these parameters have been closed")
        return reader

    def _open_store(self, call: str) -> AbstractStore:
        store = self._store
        self._open_reader()
        if store is None or not self._is_maker:
            raise InvalidArgumentError(
                f"{call}: expected the Parameters that the chief made, got a handle that only reads; call it there"
            )
        return store


def read_only(kind: type[Parameters], tables: dict[str, settings.TableSpec], reader: AbstractReader) -> Parameters:
    """Return a handle that only reads."""
    handle = kind.__new__(kind)
    handle._attach(tables, reader)
    return handle


def num_assigns(parameters: Parameters) -> int:
    """Return how often rows have been assigned or removed through this handle."""
    return parameters._num_assigns


def is_resumed(parameters: Parameters) -> bool:
    """Tell whether new parameters continue a training: from a checkpoint, or in the tables of an earlier chief."""
    # A chief that ended before its first update may not have assigned all first values.
    if parameters._has_attached and parameters.step > 0:
        return True
    return parameters._autosave is not None and has_checkpoint(parameters._autosave.folder)


def mark_initial(parameters: Parameters) -> None:
    """Count the assigns so far as first values, which are not worth a checkpoint."""
    if parameters._autosave is not None:
        parameters._autosave.mark_saved()


def store_of(parameters: Parameters) -> AbstractStore:
    """Return the store of parameters that this process has made."""
    return parameters._open_store("update")


def check_updates(parameters: Parameters, group: object) -> None:
    """Refuse parameters that this process cannot update from that group."""
    parameters._open_store("update")
    if parameters._group is not group:
        raise InvalidArgumentError(
            f"update: expected Parameters of this very group, got those of {parameters._group!r}"
        )


@contextlib.contextmanager
def memory_for(what: str) -> Iterator[None]:
    """Turn a `MemoryError` in the block into ours."""
    try:
        yield
    except MemoryError as error:
        raise _no_memory(what, error) from error


def _no_memory(what: str, error: MemoryError) -> MemoryError:
    if isinstance(error, ResourceExhaustedError):
        return error
    return ResourceExhaustedError(f"Parameters: no memory for {what}, as under ulimit -v: {error}; nothing has changed")


def _check_group(group: Any) -> None:
    if not isinstance(group, AccumulatorGroup):
        raise InvalidArgumentError(
            f"group: expected an AccumulatorGroup, got {type(group).__name__}; for one table write "
            "AccumulatorGroup({'name': SparseSpec(dtype, shape)})"
        )
