"""Saving and loading embedding tables that are stored in this process. Each gets its own files in a checkpoint.

This module never runs a row optimizer (`rule`), and uses it only to find out which columns of state there are.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np
import torch
from torch.optim import Optimizer

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables import checkpoint
from gradquorum.tables.optimizers import SGD, RowOptimizer
from gradquorum.tables.settings import TableSpec
from gradquorum.tables.table import Columns, Part, TableLayout
from gradquorum.torch.sharding.shard import FixedShard, per_row_entries
from gradquorum.torch.sharding.weight import ShardedTable
from gradquorum.torch.steps.kinds import columns_of, group_of, num_updates_of, state_of, state_rule
from gradquorum.torch.survey import Usage
from gradquorum.torch.tensors import SUPPORTED_DTYPES
from gradquorum.torch.weights.keyed.weight import KeyedWeight
from gradquorum.torch.weights.sparsified.moments import flush_moments

_LISTED = "columns:"
"""If a sharded table's optimizer has no equivalent, the manifest lists the columns of its state after this prefix."""


class LocalTable:
    """A keyed table, or the weight of an ordinary embedding.

    Attributes:
        weight: the parameter.
        shard: this rank's rows if the table is sharded over DDP's ranks, or else None.
        layout: the table's shape, dtype and rule. The rule, `layout.optimizer`, is None if the table has no optimizer.
    """

    def __init__(self, usage: Usage, optimizer: Optimizer | None, rule: RowOptimizer | None) -> None:
        self.weight = usage.weight
        self.shard = usage.weight.shard if isinstance(usage.weight, ShardedTable) else None
        self._rows = self.shard.local if self.shard else usage.weight
        """The parameter that has the values. For a keyed table, its `own.table` stores the optimizer state too."""
        self._name = usage.name
        self._optimizer = optimizer
        self._rule = rule or SGD()  # A table without an optimizer has no state, like one with SGD.
        if isinstance(self._rows, KeyedWeight):
            self.layout = self._rows.own.table.layout._replace(optimizer=rule)
        elif self.shard:
            self.layout = TableLayout(self.shard.spec, rule, self.shard.share)
        else:
            self.layout = TableLayout(TableSpec(tuple(self.weight.shape), self.weight.detach().numpy().dtype), rule)

    @classmethod
    def of(
        cls, usage: Usage, optimizers: Sequence[Optimizer], saved: checkpoint.SavedTable | None
    ) -> LocalTable | None:
        """Wrap the parameter `usage.weight`. Return None if it or its optimizer state cannot be stored as columns.

        `saved` is the table's entry in the checkpoint to load, if any.
        """
        weight = usage.weight
        shard = weight.shard if isinstance(weight, ShardedTable) else None
        is_keyed = shard.spec.is_keyed if shard else isinstance(weight, KeyedWeight)
        if not is_keyed and not (usage.is_table and weight.is_cpu and weight.dtype in SUPPORTED_DTYPES):
            return None
        owners = [(one, group) for one in optimizers if (group := group_of(one, weight)) is not None]
        if not owners:
            return cls(usage, None, None)
        optimizer, group = owners[0]
        rule = state_rule(optimizer, group)
        if saved and saved.optimizer.startswith(_LISTED):
            rule = _rule_with(saved.optimizer.removeprefix(_LISTED).split())
        elif shard:
            names = per_row_entries(optimizer.state[weight]).keys() - {"ids"}
            if not is_keyed and (rule is None or (names and not rule.state_names)):
                rule = _rule_with(sorted(names))
            if rule and (unknown := names.difference(rule.state_names)):
                raise InvalidArgumentError(f"optimizer: {usage.name}: a shard's state cannot include {sorted(unknown)}")
        if len(owners) == 1 and rule:
            return cls(usage, optimizer, rule)
        if shard and not is_keyed:
            raise InvalidArgumentError(
                f"optimizer: {usage.name}: expected one optimizer for a sharded table, got {len(owners)}; save and "
                "load inside `with model.gathered(optimizers):`"
            )
        if not is_keyed:
            return None
        if not weight.requires_grad:
            return cls(usage, None, None)
        raise InvalidArgumentError(
            f"optimizer: {usage.name}: a keyed table needs exactly one optimizer, which must be SGD without momentum, "
            f"Adagrad, SparseAdam or RowWiseAdagrad; got {[type(one).__name__ for one, _ in owners]}"
        )

    def _state(self) -> dict[str, Any]:
        if self._optimizer is None:
            return {}
        state: dict[str, Any] = self._optimizer.state.get(self.weight, {})
        return state

    def _columns(self) -> Part:
        flush_moments(self._state())
        # The momentum of a table with ``sparse=True`` is a sparse tensor.
        state = {name: one.to_dense() for name, one in self._state().items() if name in self._rule.state_names}
        return columns_of(self._name, self._rows, state, self._rule)

    def write(self, folder: str) -> checkpoint.SavedTable:
        """Write the table's files, and return the table's entry for the checkpoint's index file."""
        table: checkpoint.Storable
        if isinstance(self._rows, KeyedWeight):
            if self._rule.state_names:
                self._rows.own.attach_optimizer_state(self._state(), self._rule)
            table = self._rows.own.table
        else:
            if isinstance(self.shard, FixedShard):  # The next step must round as the first step after a load does.
                self.shard.local.deferred.record_full_access("save_checkpoint")
            table = Columns(self.layout, self._columns())
        saved = checkpoint.write_table(folder, table, self.layout._replace(optimizer=self._rule))
        saved.num_updates = num_updates_of(self._state())
        return saved

    def destination(self) -> checkpoint.Storable:
        """Return the storage to load the rows and optimizer state into.

        This call may move a keyed table's optimizer state into or out of the table. It changes no value that users see.
        """
        if isinstance(self._rows, KeyedWeight):
            if not self._rows.own.is_attached(self._state()):
                self._rows.own.attach_optimizer_state(self._state(), self._rule)
            if not self._rule.state_names:
                self._rows.own.table.reset_state(None)
            return self._rows.own.table
        columns = self._columns()
        return Columns(self.layout, {name: np.require(array, requirements="W") for name, array in columns.items()})

    def loaded_state(self, loaded: checkpoint.Storable) -> dict[str, Any]:
        """Return the table's optimizer state in PyTorch's format, without copying.

        `loaded` is the result of `destination`, after the checkpoint has been read into it.
        """
        if isinstance(loaded, Columns):
            columns = loaded.columns
        else:  # A keyed table stores the state itself, so the optimizer gets empty tensors.
            columns = {name: np.empty((0, width), self.layout.spec.dtype) for name, width in self.layout.widths.items()}
        return state_of(columns, loaded.num_updates, self._rule)

    def finish_load(self) -> None:
        """Link a keyed table to its optimizer's new state dict, or tell autograd that an ordinary weight changed."""
        if isinstance(self._rows, KeyedWeight):
            self._rows.own.set_state_owner(self._state())
            self._rows.own.note_load()
        else:
            torch.autograd.graph.increment_version(self._rows)


def _rule_with(names: Sequence[str]) -> RowOptimizer:
    """Return a rule whose state has these columns, each as wide as the table."""
    attributes = {"kind": " ".join([_LISTED, *names]), "state_names": tuple(names)}
    rule = msgspec.defstruct("Listed", [], bases=(RowOptimizer,), namespace=attributes, frozen=True)()
    assert isinstance(rule, RowOptimizer)
    return rule
