"""The `weight` of an embedding module that owns a keyed table."""

from __future__ import annotations

import copy
import functools
import weakref
from collections import UserDict
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.engine.checksums import checksum
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.keyed import KeyedRows
from gradquorum.tables.settings import TableSpec, check_rows
from gradquorum.torch.report import TableLog
from gradquorum.torch.tensors import DTYPES
from gradquorum.torch.weights.gradients import USE_OURS
from gradquorum.torch.weights.keyed.copies import Copies
from gradquorum.torch.weights.keyed.module_table import KEYED_TABLE, ModuleTable, remove_from_state
from gradquorum.torch.weights.optimizer_check import watch_optimizers
from gradquorum.torch.weights.placeholders.table import AbstractTableWeight, empty_like_table

OPTIMIZERS: weakref.WeakSet[Any] = weakref.WeakSet()
"""The optimizers that may hold per-row state for a keyed table. `KeyedWeight.remove` drops ids from that state."""

# That package loads into tensors of the current size, but a keyed table's size depends on the checkpoint.
USE_OUR_CHECKPOINTS = "Instead of torch.distributed.checkpoint, use gq.torch.save_checkpoint and load_checkpoint"


class KeyedWeight(AbstractTableWeight):
    """An empty tensor `[0, dim]` that represents a keyed table in `parameters()`.

    Its `.grad` is a `KeyedGradient`, a tensor subclass that holds the touched ids and their gradient rows.

    Attributes:
        own: the `ModuleTable` that stores the rows. Loading a state dict or changing the dtype replaces `own.table`.
        passes_for_meta: whether `state_dict` returns a ``meta`` tensor instead of the table. `save_checkpoint` uses
            this, because it saves the table separately.
    """

    OWN_ATTRIBUTES = "own", "fetched", "passes_for_meta", "_update_log"

    own: ModuleTable
    member = "keyed table"
    passes_for_meta = False

    def __new__(
        cls,
        own: ModuleTable,
        requires_grad: bool = True,
        dtype: Any = None,
        is_meta: bool = False,
        like: Tensor | None = None,
    ) -> KeyedWeight:
        """Create the weight of a table. `dtype` may differ from the table's dtype, e.g. after `Module.half`.

        The weight gets the device of `like`. That is a tensor, so that `torch.load` applies its `map_location`.
        """
        watch_optimizers()
        empty = empty_like_table(own.table.layout.spec).to(dtype)
        if is_meta:
            empty = empty.to("meta")
        elif like is not None:
            empty = empty.to(like.device)
        self: KeyedWeight = super().__new__(cls, empty, requires_grad)
        self.own = own
        return self

    @property
    def table(self) -> TableSpec:
        """The table's shape and dtype."""
        return self.own.table.layout.spec

    @functools.cached_property
    def _update_log(self) -> TableLog:
        log = TableLog(self.member)
        log.weight_id = id(self)
        return log

    def count_update(self) -> None:
        """Count an optimizer's update for the report, and let earlier `state_dict`s expire."""
        self.own.copies.expire(KEYED_TABLE)
        self._update_log.count_keyed_update(self.table.shape[1])

    def read_rows(self, ids: NDArray[np.int64], initialize_missing: bool) -> NDArray[Any]:
        self.own.copies.check_unwritten(KEYED_TABLE)
        return self.own.table.lookup(ids, initialize_missing)

    def num_rows(self) -> int:
        return len(self.own.table)

    def export_rows(self, since: int | None) -> KeyedRows:
        self.own.copies.check_unwritten(KEYED_TABLE, thoroughly=True)
        return self.own.table.export_rows(since)

    def assign(self, ids: Any, rows: Any) -> None:
        ids, (shape, dtype) = self.check_ids(ids), self.table
        self.own.store_assignments()
        self.own.table.assign(ids, check_rows("assign: rows", ids.shape + shape[1:], dtype, rows, casts=True))
        self.own.copies.expire(KEYED_TABLE, is_edit=True)

    def contains(self, ids: NDArray[np.int64]) -> NDArray[np.bool_]:
        return self.own.table.contains(ids)

    def remove(self, ids: NDArray[np.int64]) -> None:
        self.own.store_assignments()
        self.own.table.remove(ids)
        self.own.copies.expire(KEYED_TABLE, is_edit=True)
        if self.own.removed is not None:
            self.own.removed.append(ids.ravel())
        for optimizer in OPTIMIZERS:
            state = optimizer.state.get(self)
            if isinstance(state, dict) and not isinstance(state, UserDict):  # A sharded state is updated later.
                remove_from_state(state, ids)

    def check_pytorchs_optimizer(self, name: str) -> None:
        raise InvalidArgumentError(
            f"optimizer: torch.optim.{name} does not support keyed tables; {USE_OURS}. Nothing has changed"
        )

    def _convert_to(self, other: AbstractTableWeight) -> bool:
        """Convert the table to the dtype of `other`, for `Module.to`. Return False if `other` has another table."""
        if not isinstance(other, KeyedWeight) or other.own is not self.own:
            return False
        for dtype, torch_dtype in DTYPES.items():
            if other.dtype is torch_dtype and dtype != self.table.dtype:
                self.own.replace(self.own.copy(dtype))
        return True

    def _no_values_error(self, name: str, is_write: bool) -> InvalidArgumentError:
        return InvalidArgumentError(
            f"{name}: expected a tensor with values, got the weight of a keyed table; read rows by calling its module "
            f"or with export_rows, set them with init= or assign, and {USE_OURS}. To export the model, pass "
            "gq.torch.freeze(model) to the exporter"
        )

    def _arguments(self, memo: Any) -> tuple[Any, ...]:
        own = self.own if memo is None else copy.deepcopy(self.own, memo)
        arguments = own, self.requires_grad, self.dtype, self.is_meta
        return arguments if self.is_cpu or self.is_meta else (*arguments, torch.empty(0, device=self.device))

    def __repr__(self) -> str:
        return f"<weight of a keyed table with rows of {self.table.shape[1]}>"


def copies_of(weight: Tensor) -> Copies:
    """Return the object that will track the copies of a table while other processes store it."""
    return weight.own.copies if isinstance(weight, KeyedWeight) else Copies()


def checksum_of(weight: Tensor) -> list[int]:
    """Return a value that changes with the rows of a table in this process."""
    return weight.own.checksum() if isinstance(weight, KeyedWeight) else [checksum(weight.detach().numpy())]


def is_keyed(parameter: Any) -> bool:
    """Return whether a parameter represents a keyed table, stored either in a module or in `gq.Parameters`."""
    return issubclass(type(parameter), AbstractTableWeight) and bool(parameter.table.is_keyed)
