"""`TableWeight`, the placeholder for a table that is stored in `Parameters`."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.api.parameters import Parameters
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.keyed import KeyedRows
from gradquorum.tables.settings import Keying, TableSpec, check_member
from gradquorum.torch.weights.base import memory_of
from gradquorum.torch.weights.keyed.module_table import STATE_KEYS, ModuleTable
from gradquorum.torch.weights.placeholders.table import AbstractTableWeight, empty_like_table
from gradquorum.torch.workers.replicas.dense import has_values, lost_write
from gradquorum.torch.workers.replicas.entries import Entry, Source, entry_of


class TableWeight(AbstractTableWeight):
    """The weight of a table in `Parameters`.

    Attributes:
        params: the `Parameters` that store the table.
        member: the table's name in `params`.
    """

    OWN_ATTRIBUTES: tuple[str, ...] = ("params", "member", "table", "fetched")

    params: Parameters

    def __new__(cls, params: Parameters, member: str, requires_grad: bool = True) -> TableWeight:
        """Create the weight for `member`, which must be two-dimensional."""
        table = check_member("name", check_params(params), member)
        if len(table.shape) != 2:
            raise InvalidArgumentError(
                f"name: expected a table [rows, dim], got {member!r} of shape {list(table.shape)}"
            )
        self: TableWeight = super().__new__(cls, empty_like_table(table), requires_grad)
        self.params, self.member, self.table, self.fetched = params, member, table, None
        return self

    def current(self) -> contextlib.AbstractContextManager[Parameters]:
        """Return a context manager that yields `params`. A subclass may first run pending optimizer steps."""
        return contextlib.nullcontext(self.params)

    def read_rows(self, ids: NDArray[np.int64], initialize_missing: bool) -> NDArray[Any]:
        with self.current() as params:
            wanted = {self.member: ids}
            return (params.lookup(wanted) if initialize_missing else params.lookup(wanted, missing="zeros"))[
                self.member
            ]

    def num_rows(self) -> int:
        with self.current() as params:
            return params.num_rows(self.member)

    def export_rows(self, since: int | None) -> KeyedRows:
        with self.current() as params:
            return params.export_rows(self.member, since)

    def assign(self, ids: Any, rows: Any) -> None:
        with self.current() as params:
            params.assign(self.member, ids, rows)

    def contains(self, ids: NDArray[np.int64]) -> NDArray[np.bool_]:
        with self.current() as params:
            return params.contains(self.member, ids)

    def remove(self, ids: NDArray[np.int64]) -> None:
        with self.current() as params:
            params.remove(self.member, ids)

    @torch.inference_mode(False)
    def entries(self) -> dict[str, Tensor]:
        if not self.table.is_keyed:
            return {"weight": entry_of(self.params, self.member, self)}
        source = Source(self.params, self.member)
        keying: Keying | None = getattr(self, "keying", None)
        table = ModuleTable.of(self.table, keying or Keying.of(None, 0, "", 1, None))
        table.fill(self.export_rows(None))
        state = table.state_dict()
        if keying is None:  # Only `make_replica` knows how new rows are initialized.
            del state["seed"], state["init"]
        return {key: Entry(tensor, source) for key, tensor in state.items()}

    def check_load(self, state: Mapping[str, object], prefix: str, missing: list[str], unexpected: list[str]) -> None:
        keys = STATE_KEYS if self.table.is_keyed else ("weight",)
        unexpected.extend(key for key in state if key.startswith(prefix) and key.removeprefix(prefix) not in keys)
        if prefix + "weight" not in state:
            missing.append(prefix + "weight")
            return
        for key, entry in self.entries().items():
            values = state.get(prefix + key, entry)
            if key in ("ids", "weight") and not (isinstance(values, Tensor) and has_values(memory_of(entry), values)):
                raise lost_write(self.member)

    def _convert_to(self, other: AbstractTableWeight) -> bool:
        return other.member == self.member

    def _no_values_error(self, name: str, is_write: bool) -> InvalidArgumentError:
        if is_write:
            return lost_write(self.member)
        return InvalidArgumentError(
            f"{name}: expected a tensor with values, got the weight {self.member!r}, whose table is in Parameters; "
            "call its module with ids, or list the module in make_replica(whole=)"
        )

    def _arguments(self, memo: Any) -> tuple[Any, ...]:
        return self.params, self.member, self.requires_grad

    def __repr__(self) -> str:
        return f"<weight {self.member!r} of shape {list(self.table.shape)}, in Parameters>"


def check_params(params: Any) -> dict[str, TableSpec]:
    """Validate `params`, and return the shape and dtype of each of its members, by name."""
    if not isinstance(params, Parameters):
        raise InvalidArgumentError(f"params: expected gradquorum.Parameters, got {type(params).__name__}")
    return params._tables
