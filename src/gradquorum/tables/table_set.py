"""The tables of a group that lie in one process: all of them, or a shard's share. Their owner does the locking."""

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
from gradquorum.tables.settings import Init
from gradquorum.tables.table import Table, TableLayout

Wanted = Mapping[str, NDArray[np.int64] | None]
"""The ids to look up, by member; None for all."""


class TableSet(dict[str, Table]):
    """Tables by member. Gradients are as an engine merges them: a tuple that begins with ids and rows, or an array."""

    def __init__(
        self, layouts: Mapping[str, TableLayout], options: Options, memory: Mapping[str, Any] | None = None
    ) -> None:
        """Make tables of zeros, or on the given memory for the rows of each."""
        engine, self._num_threads = get_engine(options.engine), options.num_threads
        super().__init__({name: Table(one, engine, (memory or {}).get(name)) for name, one in layouts.items()})

    def initialize(self, inits: Mapping[str, Init], seed: int) -> None:
        """Give the tables their first values."""
        for name, table in self.items():
            init = inits.get(name)
            if isinstance(init, Initializer):
                table.draw(init, seed, name)
            elif init is not None:
                table.assign(None, init)

    def lookup(self, ids: Wanted) -> dict[str, NDArray[Any]]:
        """Return copies of rows."""
        return {name: self[name].lookup(wanted) for name, wanted in ids.items()}

    def prepare(
        self, gradients: Iterable[tuple[str, Any]], rates: Mapping[str, float], factor: float | None
    ) -> Iterator[Callable[[], None]]:
        """Do all of an update that may fail, and yield for each member the call that writes its rows.

        Args:
            gradients: members with their merged gradients.
            rates: their learning rates.
            factor: what the gradients are scaled by, if they are clipped.
        """
        for name, gradient in gradients:
            table, (ids, values) = self[name], split(gradient)
            step = table.next_step(rates[name], dense=ids is None)
            values = values if factor is None else norms.scale(values, factor)
            yield functools.partial(table.update, step, ids, values, self._num_threads)


def split(gradient: Any) -> tuple[NDArray[np.int64] | None, NDArray[Any]]:
    """Return the ids of a merged gradient, None if it is dense, and its values."""
    return (gradient[0], gradient[1]) if isinstance(gradient, tuple) else (None, gradient)


def norm_of(gradients: Iterable[tuple[str, Any]]) -> norms.Norm:
    """Return the norm of merged gradients, taken together."""
    return norms.Norm.of(norms.norm_of(split(gradient)[1]) for _, gradient in gradients)
