"""Moves a model's embedding tables to the shards and back, for a pool on Ray.

Moving a table changes the `__class__` and the data of its `nn.Parameter` in place. The parameter remains the same
Python object, so the user's optimizers still refer to it.
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.api.parameters import Parameters
from gradquorum.core.errors import (
    ClosedError,
    InvalidArgumentError,
    InvalidDTypeError,
    ResourceExhaustedError,
    UnavailableError,
)
from gradquorum.core.system.memory import available_bytes
from gradquorum.core.system.signals import HeldSignals
from gradquorum.tables.initializers import Unset
from gradquorum.tables.optimizers import SGD, RowOptimizer
from gradquorum.tables.settings import Keying
from gradquorum.tables.table import Part, TableLayout
from gradquorum.torch import _compat
from gradquorum.torch.steps.kinds import columns_of, group_of, num_updates_of, state_of
from gradquorum.torch.survey import Usage, survey
from gradquorum.torch.tensors import DTYPES
from gradquorum.torch.weights.keyed.copies import Copies
from gradquorum.torch.weights.keyed.module_table import ModuleTable
from gradquorum.torch.weights.keyed.weight import KeyedWeight, checksum_of, copies_of, is_keyed
from gradquorum.torch.weights.optimizer_check import check_optimizer
from gradquorum.torch.weights.placeholders.initializers import patch_initializers, uninitialized_error
from gradquorum.torch.weights.placeholders.remote import options_error
from gradquorum.torch.weights.sparsified.weight import DeferralPolicy, SparsifiedWeight
from gradquorum.torch.weights.state_dicts import tracking
from gradquorum.torch.weights.swapping import replace_table
from gradquorum.torch.workers.pool.ray.lost import (
    checkpoint_of,
    guard_module,
    guard_optimizer,
    guard_released,
    unloaded_error,
)
from gradquorum.torch.workers.pool.ray.optimizers import DENSE_HINT, row_optimizer
from gradquorum.torch.workers.pool.ray.round import TableRound
from gradquorum.torch.workers.pool.ray.weight import RayTable, hooks_error, reporting_deaths
from gradquorum.torch.workers.specs import sparse_spec

_KEY_BYTES = 64
"""About how much memory a keyed table's index needs for each id."""


class MovedTable(NamedTuple):
    """A table's configuration before the pool moved it to the shards."""

    name: str
    weight: Any
    """The user's parameter, whose class and content change."""
    kind: type
    """The parameter's original class."""
    modules: list[torch.nn.Module]
    """The embedding modules that use the parameter."""
    padding_ids: list[int]
    optimizer: Any
    """None for a frozen table without an optimizer."""
    rule: RowOptimizer
    """The optimizer that the shards run in place of `optimizer`. It determines which optimizer state is stored."""
    meta_state: dict[str, Any] | None
    """The original optimizer state of a table that was created on the ``meta`` device. None for any other table."""
    keying: Keying | None
    """The settings of a keyed table."""
    policy: DeferralPolicy | None
    """The settings for deferring updates, if `sparsify` has converted the table."""

    @property
    def state(self) -> dict[str, Any]:
        """The optimizer's current state for this table."""
        return {} if self.optimizer is None else self.optimizer.state.get(self.weight, {})

    @property
    def state_columns(self) -> dict[str, torch.Tensor]:
        """The entries of that state which have a value for each row."""
        return {name: self.state[name] for name in self.rule.state_names if name in self.state}


def choose_tables(model: Any, optimizers: Sequence[Any]) -> dict[str, MovedTable]:
    """Return the tables that belong on the shards, by parameter name.

    Raises:
        InvalidArgumentError: the shards do not support one of these tables.
    """
    return {usage.name: _check_table(usage, optimizers) for usage in survey(model) if _belongs_on_shards(usage)}


def _belongs_on_shards(usage: Usage) -> bool:
    if is_keyed(usage.weight):
        return isinstance(usage.weight, (KeyedWeight, RayTable))
    return usage.is_table and (usage.weight.is_meta or all(module.sparse for module in usage.embeddings))


def _check_table(usage: Usage, optimizers: Sequence[torch.optim.Optimizer]) -> MovedTable:
    name = usage.name
    weight = usage.weight
    if isinstance(weight, RayTable):
        raise InvalidArgumentError(f"model: {name}: this table belongs to another pool; close that pool first")
    if weight.dtype not in DTYPES.values():
        raise InvalidDTypeError(f"{name}: expected float32 or float64 for the shards, got {weight.dtype}; {DENSE_HINT}")
    if any(module.max_norm is not None or module.scale_grad_by_freq for module in usage.embeddings):
        raise options_error(name)
    _check_no_hooks(name, weight)
    owners = [(one, group) for one in optimizers if (group := group_of(one, weight)) is not None]
    if len(owners) > 1 or (weight.requires_grad and not owners):
        raise InvalidArgumentError(
            f"optimizer: {name}: expected one optimizer for a table on the shards, got {len(owners)}; pass the pool "
            f"optimizer=, with one optimizer or a list of all of them; {DENSE_HINT}"
        )
    optimizer, rule = (owners[0][0], row_optimizer(name, *owners[0])) if owners else (None, SGD())
    keying = weight.own.table.keying if isinstance(weight, KeyedWeight) else None
    if keying is not None and optimizer is not None:
        check_optimizer(optimizer)
    holders = [module for module, attribute in usage.owners if attribute == "weight"]
    policy = weight.policy if type(weight) is SparsifiedWeight else None
    table = MovedTable(name, weight, type(weight), holders, usage.padding_rows, optimizer, rule, None, keying, policy)
    return table._replace(meta_state=table.state) if weight.is_meta else table


def _check_no_hooks(name: str, weight: Any) -> None:
    if any(_compat.gradient_hooks(weight)):
        raise hooks_error(name)


class RayTables:
    """Keeps tables and their optimizer state on the shards until `close`, and redirects optimizer steps to the shards.

    Attributes:
        group: the accumulators that receive the tables' gradients from the workers.
        params: the `Parameters` object that stores and updates the tables on the shards.
        weights: the user's parameters, by their name in `group`.
        round: tracks the tables' gradients for the current step.
    """

    def __init__(self, tables: dict[str, MovedTable], target: Any, seed: int) -> None:
        """Move the tables to the shards. If that fails, the model and its optimizers are left unchanged."""
        self._tables, self.weights = tables, {name: table.weight for name, table in tables.items()}
        self._is_gathered = self._is_closed = False
        self._copies = {name: copies_of(weight) for name, weight in self.weights.items()}
        specs = {name: sparse_spec(one, one.dtype, "SUM") for name, one in self.weights.items()}
        patch_initializers()
        unset = {name: Unset() for name, one in self.weights.items() if one.is_meta and not is_keyed(one)}
        keyings = {name: table.keying for name, table in tables.items() if table.keying}
        with contextlib.ExitStack() as stack:
            self.group = AccumulatorGroup(specs, target=target, order="worker", max_per_worker=1)
            self.group._has_pool = True
            stack.callback(self.group.close, for_all=True)
            rules = {name: table.rule for name, table in tables.items()}
            self.params = stack.enter_context(Parameters(self.group, rules, init={**unset, **keyings}, seed=seed))
            self.round = TableRound(self.group, self.params, self.weights)
            self._unloaded = {
                name: checkpoint_of(table.modules[0])
                for name, table in tables.items()
                if name in unset or (self._is_from_meta(name) and checkpoint_of(table.modules[0]))
            }
            """The tables that the program has yet to fill, and the folder in which an earlier pool has saved each."""
            for name in unset:
                if ids := tables[name].padding_ids:
                    self.params.assign(name, ids, np.zeros((len(ids), tables[name].weight.shape[1]), specs[name].dtype))
            self._scatter(list(tables))
            self.round.check_loaded = self._check_loaded
            self.round.store.on_change = functools.partial(_expire, self._copies)
            for optimizer in {table.optimizer for table in tables.values()} - {None}:
                stack.enter_context(optimizer.register_step_pre_hook(self._step))
                stack.enter_context(optimizer.register_state_dict_pre_hook(self._check_state_is_here))
                stack.enter_context(optimizer.register_load_state_dict_pre_hook(self._check_state_is_here))
            self._closing = stack.pop_all()

    def check_on_shards(self) -> None:
        """Raise if the tables are gathered in the chief, where a step cannot use them, or have missed a write."""
        if self._is_gathered:
            raise InvalidArgumentError(
                "backward: the tables are still gathered in this process; exit the `with pool.gathered():` block "
                "before the next step. If exiting that block failed, close the pool"
            )
        for name, copies in self._copies.items():
            copies.check_unwritten(name)

    @contextlib.contextmanager
    def gathered(self, *, meta: bool) -> Iterator[None]:
        """Return a context manager that moves the tables into the chief on entry, and back on exit.

        If `meta` is False, tables that were created on the ``meta`` device stay on the shards. Inside the block,
        their `passes_for_meta` flag is set, so `state_dict` returns ``meta`` tensors for them instead of raising.
        """
        if self._is_closed:
            yield
            return
        away = self._on_shards()
        coming = [name for name in away if meta or not self._is_from_meta(name)]
        staying = [self.weights[name] for name in away if name not in coming and not self.weights[name].passes_for_meta]
        self._gather(coming)
        was_gathered, self._is_gathered = self._is_gathered, True
        saved = {}
        try:
            for weight in staying:
                weight.passes_for_meta = True
            if self.round.store.saved_in is not None:
                saved = {name: checksum_of(self.weights[name]) for name in coming if self._is_from_meta(name)}
            self._check_no_lost_writes()
            with tracking():
                yield
        finally:
            if not self._is_closed:
                for weight in staying:
                    weight.passes_for_meta = False
                if any(checksum_of(self.weights[name]) != saved[name] for name in saved):
                    self.round.store.saved_in = None
                for name in coming:
                    if self._tables[name].keying is None:  # A keyed table's optimizer does this itself.
                        self._copies[name].add_optimizer_state(self._tables[name].state_columns)
                self._scatter(coming)
                self._is_gathered = was_gathered

    def close(self) -> None:
        """Move the tables back into the model for good, and stop the shards. If interrupted, call this again.

        A table that was created on ``meta`` returns there, unless that would discard trained rows.

        Raises:
            ResourceExhaustedError: such rows do not fit in this process. The shards keep them.
            UnavailableError: the tables are lost, for example because a shard died. Keyed tables are then empty, and
                the other tables are filled with NaN. Saving a lost table raises until you load a checkpoint.
        """
        if self._is_closed:
            return
        coming = [name for name in self._on_shards() if not self._is_from_meta(name)]
        try:
            if len(coming) < len(self._on_shards()) and self._has_unsaved_training():
                coming = self._on_shards()
                self._check_fit(coming)
            if coming:
                self._gather(coming)
        except UnavailableError:
            # Other errors, such as running out of memory, must not stop the shards, which have the only copy.
            with _uninterrupted():
                for name in coming:
                    self._replace_lost(name)
                self._finish()
            raise
        with _uninterrupted():
            self._finish()
        self._check_no_lost_writes()

    def _is_from_meta(self, name: str) -> bool:
        return self._tables[name].meta_state is not None

    def _has_unsaved_training(self) -> bool:
        self.round.make_steps()
        return self.round.has_updated and self.round.store.saved_in is None

    def _check_fit(self, names: list[str]) -> None:
        """Raise if gathering these tables would exhaust memory. Without this check, Linux would kill the process."""
        needed, specs = 0, self.params._tables
        for name in names:
            width = sum(TableLayout(specs[name], self._tables[name].rule).widths.values())
            row_bytes = width * specs[name].dtype.itemsize + (_KEY_BYTES if specs[name].is_keyed else 0)
            needed += self.weights[name].num_rows() * row_bytes
        if needed > (available := available_bytes()):
            raise ResourceExhaustedError(
                f"close: the tables {names} have trained rows that are in no checkpoint, and fetching them needs "
                f"{needed:,} bytes, but only {available:,} are free. The shards still have them; call "
                "gq.torch.save_checkpoint, and then close the pool again",
                needed_bytes=needed,
            )

    def _check_no_lost_writes(self) -> None:
        """Raise for writes to copies that were gone when their tables returned. A keyed table checks this itself."""
        for name, table in self._tables.items():
            if table.keying is None:
                self._copies[name].check_unwritten(name)

    def _replace_lost(self, name: str) -> None:
        """Replace a lost table with a placeholder into which a checkpoint can be loaded."""
        table = self._tables[name]
        self._install(name, self._new_columns(name, math.nan), 1, self._new_keyed(name, table.keying), Copies())
        for module in table.modules:
            guard_module(name, module)
        if table.optimizer is not None:
            guard_optimizer(name, table.optimizer, table.weight)

    def _finish(self) -> None:
        """Turn the tables that are still on the shards into ``meta`` tensors, and stop the shards."""
        self.round.abort()
        for name in self._on_shards():
            table = self._tables[name]
            table.weight.grad = None
            empty: torch.Tensor
            if own := self._new_keyed(name, table.keying):
                empty = KeyedWeight(own, is_meta=True)
            else:
                empty = torch.nn.Parameter(torch.empty(table.weight.shape, dtype=table.weight.dtype, device="meta"))
            _replace_weight(table, empty, table.kind, table.meta_state)
            for module in table.modules:
                guard_released(name, module, self.round.store.saved_in or checkpoint_of(module))
        self._is_closed = True
        with contextlib.suppress(UnavailableError, ClosedError):
            self._closing.close()

    # Optimizer hooks

    def _step(self, optimizer: Any, *_: Any) -> None:
        """Have the shards update an optimizer's tables. This hook runs before `optimizer.step()`."""
        self.check_all_loaded("step")
        own = [name for name in self._on_shards() if self._tables[name].optimizer is optimizer]
        groups = {name: group_of(optimizer, self.weights[name]) for name in own}
        # The update may have to wait for another optimizer, but the program sees it from now on.
        _expire(self._copies, [name for name in own if self._copies[name] and self.weights[name].grad is not None])
        self.round.step({name: row_optimizer(name, optimizer, group) for name, group in groups.items() if group})

    def check_all_loaded(self, operation: str) -> None:
        """Raise if the program has yet to initialize or load any table."""
        for name in self._on_shards() if self._unloaded else ():
            self._check_loaded(operation, name)

    def _check_loaded(self, operation: str, name: str) -> None:
        """Raise if the program has yet to initialize or load a table from ``meta``."""
        if name not in self._unloaded:
            return
        if not self.round.store.num_loads and self._lacks_values(name):
            if folder := self._unloaded.get(name):
                raise unloaded_error(operation, name, folder)
            raise uninitialized_error(operation, name, "After opening the pool")
        self._unloaded.pop(name, None)  # Several threads may look up rows.

    def _lacks_values(self, name: str) -> bool:
        if self._tables[name].keying:
            return not self.weights[name].num_rows()
        with reporting_deaths():
            return self.round.store.has_nan(name)

    def _check_state_is_here(self, optimizer: Any, *_: Any) -> None:
        for name in self._on_shards():
            if self._tables[name].optimizer is optimizer and not self.weights[name].passes_for_meta:
                raise InvalidArgumentError(
                    f"optimizer: the state of {name!r} is on the shards, not in this process; save or load the "
                    "optimizer inside `with pool.gathered():`, or with gq.torch.save_checkpoint and load_checkpoint"
                )

    # Moving tables

    def _on_shards(self) -> list[str]:
        return [name for name, weight in self.weights.items() if isinstance(weight, RayTable)]

    @torch.inference_mode(False)
    def _scatter(self, names: list[str]) -> None:
        """Move tables to the shards. The chief releases its copies only after all tables have been written."""
        specs, contents = self.params._tables, dict[str, Any]()
        for name in names:
            table, spec = self._tables[name], specs[name]
            _check_no_hooks(name, table.weight)
            shape = table.weight.table.shape if table.keying else table.weight.shape
            if (shape, table.weight.dtype) != (spec.shape, DTYPES[spec.dtype]):
                raise InvalidArgumentError(
                    f"{name}: expected {spec.dtype} of shape {list(spec.shape)} as on the shards, got "
                    f"{table.weight.dtype} of shape {list(shape)}; close the pool, and create a new one"
                )
            if table.keying:
                table.weight.own.attach_optimizer_state(table.state, table.rule)
                contents[name] = table.weight.own.table
            elif not table.weight.is_meta:
                contents[name] = columns_of(name, table.weight, table.state, table.rule)
        with reporting_deaths():
            for name in list(contents):  # An array that stayed in `contents` would look like a copy of the program's.
                self.round.store.write_table(name, contents.pop(name), num_updates_of(self._tables[name].state))
        with _uninterrupted():
            for name in names:
                weight = RayTable(self.params, name)
                weight.table_round, weight.copies = self.round, self._copies[name]
                with self._copies[name].leaving(self.weights[name]):
                    _replace_weight(self._tables[name], weight, RayTable, None)

    def _gather(self, names: list[str]) -> None:
        """Move tables and their gradients into the chief. No parameter changes until all tables have been read."""
        if names:
            with _uninterrupted():
                self.round.fetch_gradients()
        found = {name: self._read(name) for name in names}
        with _uninterrupted():
            for name, (columns, num_updates, own) in found.items():
                self._install(name, columns, num_updates, own, self._copies[name])

    def _read(self, name: str) -> tuple[Part, int, ModuleTable | None]:
        """Fetch a table. Return its columns, its number of updates, and its `ModuleTable` if the table is keyed."""
        columns = self._new_columns(name, 0.0)

        def receive(part: Part) -> None:
            for column, array in columns.items():
                array[part["ids"]] = part[column]

        with reporting_deaths():
            store = self.round.store
            own = self._new_keyed(name, *store.read_keying(name)) if self._tables[name].keying else None
            return columns, store.read_table(name, own.table.restore if own else receive), own

    def _new_keyed(self, name: str, keying: Keying | None, clock: int = 0) -> ModuleTable | None:
        """Return an empty `ModuleTable` for a keyed table, or else None. `clock` is the table's number of updates."""
        if keying is None:
            return None
        own = ModuleTable.of(self.params._tables[name], keying, clock)
        own.table.reset_state(self._tables[name].rule)
        return own

    def _new_columns(self, name: str, value: float) -> Part:
        """Allocate a table's columns in the chief, filled with `value`."""
        spec = self.params._tables[name]
        widths = TableLayout(spec, self._tables[name].rule).widths
        dtype = DTYPES[spec.dtype]
        num_rows = max(spec.shape[0], 0)  # This is 0 for a keyed table, whose `ModuleTable` holds the columns.
        return {
            column: torch.full((num_rows, width), value, dtype=dtype, device="cpu").numpy()
            for column, width in widths.items()
        }

    @torch.inference_mode(False)
    def _install(self, name: str, columns: Part, num_updates: int, own: ModuleTable | None, copies: Copies) -> None:
        """Set the user's parameter and its optimizer state from `columns`, or from `own` for a keyed table."""
        table = self._tables[name]
        state = state_of(columns, num_updates, table.rule)
        content: torch.Tensor
        if own is None:
            content = torch.nn.Parameter(copies.returned(torch.from_numpy(columns["rows"])))
        else:
            own.set_state_owner(state)
            own.adopt_copies(copies)
            content = KeyedWeight(own)
        _replace_weight(table, content, table.kind, state)


def _expire(copies: Mapping[str, Copies], names: Iterable[str]) -> None:
    for name in names:
        copies[name].expire(name)


@contextlib.contextmanager
def _uninterrupted() -> Iterator[None]:
    """Delay signals such as Ctrl-C until the context exits."""
    with HeldSignals() as signals:
        signals.hold()
        yield


def _replace_weight(table: MovedTable, content: Any, kind: type, state: dict[str, Any] | None) -> None:
    """Replace a table parameter's content and class in place, and set its optimizer state."""
    weight = table.weight
    if kind is SparsifiedWeight and table.policy is not None:
        content = SparsifiedWeight.on(content.detach())
        content.policy = table.policy
    grad = weight.grad
    content.__class__ = kind
    replace_table(table.name, weight, content, None)
    if grad is not None and not grad.is_meta:
        weight.grad = grad if grad.is_sparse else grad.to_sparse(1)
    if table.optimizer is not None:
        table.optimizer.state.pop(weight, None)
        if state:
            table.optimizer.state[weight] = state
