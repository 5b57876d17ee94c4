"""The tables that this process stores for one `Parameters` object.

The process stores either whole tables or a share of each table's rows. The caller handles locking.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine import get_engine
from gradquorum.core.inputs.specs import Options
from gradquorum.core.values import norms
from gradquorum.tables.initializers import Initializer
from gradquorum.tables.keyed import KeyedRows, KeyedTable
from gradquorum.tables.settings import Init
from gradquorum.tables.table import AbstractTable, Table, TableLayout

Wanted = Mapping[str, NDArray[np.int64] | None]
"""The ids to look up for each member. None means all rows."""


class TableSet(dict[str, AbstractTable]):
    """A dict of tables by member name."""

    def __init__(
        self, layouts: Mapping[str, TableLayout], options: Options, memory: Mapping[str, Any] | None = None
    ) -> None:
        """Create the tables.

        `memory` gives existing storage by table name. For a fixed-size table, the entry is a buffer for its rows. For a
        keyed table, the entry is a `KeyedTable.handle`, which opens another process's table for reading.
        """
        engine, self._num_threads = get_engine(options.engine), options.num_threads
        for name, layout in layouts.items():
            given = (memory or {}).get(name)
            if layout.spec.is_keyed:
                self[name] = KeyedTable(layout, engine, given, is_shared=True)
            else:
                self[name] = Table(layout, engine, given)

    def keyed(self, name: str) -> KeyedTable:
        """Return a table that is known to be keyed."""
        table = self[name]
        assert isinstance(table, KeyedTable)
        return table

    def fixed(self, name: str) -> Table:
        """Return a table that is known to have a fixed size."""
        table = self[name]
        assert isinstance(table, Table)
        return table

    def initialize(self, inits: Mapping[str, Init], seed: int) -> None:
        """Set the initial values of the tables that are not keyed."""
        for name, table in self.items():
            init = inits.get(name)
            if isinstance(init, Initializer) and isinstance(table, Table):
                table.draw(init, seed, name)
            elif isinstance(init, np.ndarray):
                table.assign(None, init)

    def has_nan(self, name: str) -> bool:
        """Return whether a table that is not keyed has a NaN."""
        return isinstance(table := self[name], Table) and table.has_nan()

    def lookup(self, ids: Wanted, initialize_missing: bool) -> dict[str, NDArray[Any]]:
        """Return copies of rows. An id without a row gets zeros, or its initial values if `initialize_missing`."""
        return {name: self[name].lookup(wanted, initialize_missing) for name, wanted in ids.items()}

    def export_ids(self, name: str, since: int | None) -> KeyedRows:
        """Return the ids that `KeyedTable.export_changes` selects.

        The table must be keyed. The result omits the rows, which may be too large to send to the caller at once.
        """
        return self.keyed(name).export_changes(since, with_rows=False)

    def contains(self, name: str, ids: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return whether each id has a row in this process's share of a keyed table."""
        return self.keyed(name).contains(ids)

    def num_rows(self, name: str) -> int:
        """Return the number of a table's rows that are stored in this process."""
        return len(self[name])

    def norm_of(self, gradients: Iterable[tuple[str, Any]]) -> norms.Norm:
        """Return the global norm of the merged gradients, without those of statistics."""
        clipped = (gradient for name, gradient in gradients if not self[name].layout.is_statistic)
        return norms.Norm.of(norms.norm_of(split(gradient)[1]) for gradient in clipped)

    def prepare(
        self, gradients: Iterable[tuple[str, Any]], rates: Mapping[str, float], factor: float | None
    ) -> Iterator[Callable[[], None]]:
        """Prepare an update, and yield for each member a callback that writes its rows.

        Everything that can fail happens during the preparation. Collect all callbacks before you run the first one, so
        that a failure cannot leave the update half applied.

        Args:
            gradients: pairs of a member's name and its merged gradient: a tuple `(ids, rows, ...)` or a dense array.
            rates: the learning rate of each member.
            factor: the scale factor from gradient clipping, or None.
        """
        for name, gradient in gradients:
            table, (ids, values) = self[name], split(gradient)
            if table.layout.is_statistic:  # Its `row_update` would turn an infinity in the old values into NaN.
                yield functools.partial(table.assign, None, values)
                continue
            step = table.next_step(rates[name], dense=ids is None)
            if factor is not None:
                values = norms.scale(values, factor)
            table.reserve(len(values))
            yield functools.partial(table.update, step, ids, values, self._num_threads)


def split(gradient: Any) -> tuple[NDArray[np.int64] | None, NDArray[Any]]:
    """Return the ids of a merged gradient (None if it is dense) and its values."""
    return (gradient[0], gradient[1]) if isinstance(gradient, tuple) else (None, gradient)
