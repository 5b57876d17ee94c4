"""This rank's rows of one table."""

from __future__ import annotations

import collections
import weakref
from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from gradquorum.core.engine.dense_adam import Floats
from gradquorum.core.engine.keys import INIT_CHUNK_ELEMENTS
from gradquorum.core.engine.partition import parts_of
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.settings import TableSpec
from gradquorum.tables.share import Share, Slots, slices
from gradquorum.torch.report import ledger
from gradquorum.torch.sharding.channel import Channel, Ints
from gradquorum.torch.tensors import as_array, as_sparse, with_huge_pages
from gradquorum.torch.weights.gradients import KeyedGradient, TableGradient
from gradquorum.torch.weights.keyed.copies import Copies
from gradquorum.torch.weights.keyed.module_table import ModuleTable, remove_from_state
from gradquorum.torch.weights.keyed.weight import OPTIMIZERS, KeyedWeight
from gradquorum.torch.weights.placeholders.initializers import Drawing, uninitialized_error
from gradquorum.torch.weights.row_operations import Rows
from gradquorum.torch.weights.sparsified.watched import flushed_memory
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight

State = dict[str, Any]
"""An optimizer's state for one parameter."""

_CHUNK_ELEMENTS = 1 << 19
"""Whole tables travel in pieces of about this size."""


class AbstractShard(ABC):
    """Stores the rows that this rank owns, under their *local ids*.

    Attributes:
        name: the table's name in the model.
        channel: the connection to the other ranks.
        share: the ids that this rank owns.
        spec: the shape and dtype of the whole table.
        local: the parameter that holds the rows, which only optimizers and checkpoints see.
        is_sparse: whether the table's gradient would be sparse in one process.
        max_rows: an upper bound on the number of rows.
        last_step: the number of gradient exchanges before the latest update. It is equal on all ranks between steps.
        lacks_values: whether the table is from ``meta``, and a rank has rows that were never written.
        leftovers: the optimizer states that the program may have kept from `gathered` since the latest update.
    """

    spec: TableSpec
    local: Tensor
    is_sparse: bool
    max_rows: int
    last_step = 0
    lacks_values = False

    def __init__(self, name: str, weight: Tensor, channel: Channel) -> None:
        self.name = name
        # The weight's gradient refers to this shard, and Python cannot collect a cycle that leads through `.grad`.
        self._weight = weakref.ref(weight)
        self.share = Share(channel.rank, channel.size)
        self.channel = channel
        self.leftovers: list[Copies] = []

    @property
    def weight(self) -> Tensor:
        """The model's parameter: a placeholder, except inside `gathered`. Once it is freed, this is an empty tensor."""
        weight = self._weight()
        return torch.empty(0, device="cpu") if weight is None else weight

    def check_initialized(self, operation: str) -> None:
        """Raise if the table lacks values."""
        if self.lacks_values:
            raise uninitialized_error(operation, self.name, "After wrapping the model, on all ranks")

    def broadcast(self, array: NDArray[Any], source: int) -> NDArray[Any]:
        """Return a copy of a piece of the table that one rank has. This is a collective."""
        return self.channel.broadcast(f"a transfer of {self.name}", array, source)

    @abstractmethod
    def local_ids(self, ids: Ints) -> Ints:
        """Return the ids under which the owners store these rows."""

    @abstractmethod
    def owns(self, local_ids: Ints) -> bool:
        """Return whether all these ids belong to this shard."""

    @abstractmethod
    def read(self, local_ids: Ints, counts: Ints, initialize_missing: NDArray[np.bool_]) -> Floats:
        """Return copies of the rows that the ranks ask for. The last two arguments have an entry for each rank."""

    @abstractmethod
    def as_gradient(self, rows: Rows) -> Tensor:
        """Return rows with local ids as a gradient of `local`."""

    @abstractmethod
    def scatter(self) -> None:
        """Take this rank's rows from the whole table in rank 0's `weight`. This is a collective."""

    @abstractmethod
    def gather(self) -> Tensor:
        """Return the whole table as a parameter. This is a collective."""

    @abstractmethod
    def select_state(self, whole: State) -> State:
        """Return the optimizer state of `local`, given that of the whole table."""

    @abstractmethod
    def gather_state(self, state: State) -> State:
        """Undo `select_state`. This is a collective."""


class FixedShard(AbstractShard):
    """A shard of an `nn.Embedding` or `nn.EmbeddingBag`. A row's local id is its slot."""

    local: SparsifiedWeight
    _unchecked: collections.deque[slice]
    """While the table lacks values, the rows that may still have a NaN."""

    def __init__(self, name: str, weight: Tensor, channel: Channel, is_sparse: bool) -> None:
        super().__init__(name, weight, channel)
        self.is_sparse = is_sparse
        self.slots = Slots(len(weight), self.share)
        self.max_rows = len(self.slots)
        memory = with_huge_pages(torch.empty(self.max_rows, weight.shape[1], dtype=weight.dtype, device="cpu"))
        self.spec = TableSpec(tuple(weight.shape), as_array(memory).dtype)
        self.local = SparsifiedWeight.on(memory)
        self.local.policy.log.name = f"shard of {name}"

    def local_ids(self, ids: Ints) -> Ints:
        return self.slots.of(ids)

    def owns(self, local_ids: Ints) -> bool:
        return bool(local_ids.view(np.uint64).max(initial=0) < self.max_rows)  # Negative ids are huge as unsigned.

    def read(self, local_ids: Ints, counts: Ints, initialize_missing: NDArray[np.bool_]) -> Floats:
        return self.local.read_rows(torch.from_numpy(local_ids)).numpy()

    def as_gradient(self, rows: Rows) -> Tensor:
        shape = self.max_rows, self.spec.shape[1]
        return as_sparse(*rows, shape) if self.is_sparse else TableGradient.of(*rows, shape)

    def draw(self, drawing: Drawing) -> None:
        """Fill the table with values that depend only on rank 0's random generator. This is a collective."""
        seed = int(self.channel.announce(f"the initialization of {self.name}", flags=drawing.draw_seed()).flags[0, 0])
        rows = self._rows()
        for some in slices(len(rows), INIT_CHUNK_ELEMENTS // rows.shape[1]):
            rows[some] = drawing.initializer.draw(seed, self.name, self.slots.ids(some), rows.shape[1])
        self.lacks_values = False

    def clear(self) -> None:
        """Start a table from ``meta``."""
        self._rows().fill(np.nan)
        self.lacks_values = True
        self._unchecked = collections.deque(self._chunks(self.max_rows))

    def note_write(self) -> None:
        """Update `lacks_values`. This is a collective."""
        if self.lacks_values:
            while self._unchecked and not np.isnan(self._rows()[self._unchecked[0]]).any():
                self._unchecked.popleft()
            flags = self.channel.announce(f"the end of a write to {self.name}", flags=bool(self._unchecked)).flags
            self.lacks_values = bool(flags.any())

    def assign(self, ids: Ints | range, rows: Tensor, columns: int | slice = slice(None)) -> None:
        """Overwrite rows with rank 0's values, in pieces. This is a collective, with the same ids on all ranks."""
        for some in self._chunks(len(ids)):
            part = ids[some]
            if isinstance(part, range):
                part = np.arange(part.start, part.stop, part.step)
            owned = self.share.find(part)
            values = self.broadcast(rows[some].to(self.local.dtype).numpy(force=True), 0)[owned]
            slots = self.slots.of(part[owned])
            self.local.deferred.use_rows(self.local, torch.from_numpy(slots))
            as_array(self.local.memory())[slots, columns] = values
        self.note_write()

    def scatter(self) -> None:
        whole = self.weight.detach().numpy()
        if (whole.shape, whole.dtype) != self.spec:
            raise InvalidArgumentError(
                f"{self.name}: expected {self.spec.dtype} {list(self.spec.shape)}, got {whole.dtype} "
                f"{list(whole.shape)}; convert or resize a table before you shard it"
            )
        self.assign(range(len(whole)), torch.from_numpy(whole))

    def gather(self) -> Tensor:
        return nn.Parameter(self._gathered(self._rows()))

    def select_state(self, whole: State) -> State:
        columns = per_row_entries(whole)
        for name, column in columns.items():
            if len(column) != self.spec.shape[0]:
                raise InvalidArgumentError(
                    f"{self.name}: expected {self.spec.shape[0]} rows in the optimizer's {name}, got {len(column)}; "
                    "load a state that was saved for this table. Nothing has changed"
                )
        ids = torch.from_numpy(self.slots.ids(slice(0, self.max_rows)))
        return whole | {name: column.to_dense()[ids] for name, column in columns.items()}

    def gather_state(self, state: State) -> State:
        return state | {name: self._gathered(one.to_dense().numpy()) for name, one in per_row_entries(state).items()}

    def _rows(self) -> Floats:
        return as_array(flushed_memory(self.local, "an access to the whole table"))

    def _chunks(self, num_rows: int) -> Iterator[slice]:
        return slices(num_rows, _CHUNK_ELEMENTS // self.spec.shape[1])

    def _gathered(self, column: Floats) -> Tensor:
        whole = torch.empty(self.spec.shape[0], *column.shape[1:], dtype=self.local.dtype, device="cpu")
        for rank in range(self.channel.size):
            slots = Slots(len(whole), self.share._replace(shard=rank))
            for some in self._chunks(len(slots)):
                as_array(whole)[slots.ids(some)] = self.broadcast(column[some], rank)
        return whole


class KeyedShard(AbstractShard):
    """A shard of a keyed table. Its local ids are the table's ids."""

    local: KeyedWeight
    is_sparse = True
    max_rows = 1 << 40

    def __init__(self, name: str, weight: KeyedWeight, channel: Channel) -> None:
        super().__init__(name, weight, channel)
        self.spec = weight.table
        self.local = KeyedWeight(ModuleTable.of(self.spec, weight.own.table.keying, share=self.share))
        ledger.add_replicated(self.local)  # The report must not list it as a table outside the wrapper.

    def local_ids(self, ids: Ints) -> Ints:
        return ids

    def owns(self, local_ids: Ints) -> bool:
        return bool((parts_of(local_ids, self.share.num_shards) == self.share.shard).all())

    def read(self, local_ids: Ints, counts: Ints, initialize_missing: NDArray[np.bool_]) -> Floats:
        rows = self.local.read_rows(local_ids, bool(initialize_missing.any()))
        if initialize_missing.any() and counts[~initialize_missing].any():
            is_evaluated = np.repeat(~initialize_missing, counts)
            rows[is_evaluated] = self.local.read_rows(local_ids[is_evaluated], False)
        return rows

    def as_gradient(self, rows: Rows) -> Tensor:
        return KeyedGradient(rows.ids.numpy(), rows.values)

    def scatter(self) -> None:
        assert isinstance(self.weight, KeyedWeight)
        whole = self.weight.own
        removed = self.broadcast(np.concatenate([np.empty(0, np.int64), *(whole.removed or ())]), 0)
        # Loading validates the ids, and returns any attached state to its optimizer.
        whole.load_state_dict(self._broadcast(whole.state_dict(), 0))
        self.local.own.replace(whole.copy(self.spec.dtype, self.share))
        for optimizer in OPTIMIZERS if len(removed) else ():
            state = optimizer.state.get(self.weight, {})
            remove_from_state(getattr(state, "data", state), removed)  # `data` has the entries of a `ShardState`.

    def gather(self) -> Tensor:
        state = self.local.own.state_dict()
        per_id = {key: column for key, column in per_row_entries(state).items() if key != "init"}
        whole = ModuleTable.of(self.spec, self.local.own.table.keying)
        # The clocks differ if only some ranks have finished the last step.
        columns = self._concatenated(per_id | {"clock": state["clock"][None]})
        whole.load_state_dict(state | columns | {"clock": columns["clock"].max()})
        whole.removed = []
        return KeyedWeight(whole)

    def select_state(self, whole: State) -> State:
        if "ids" not in whole:
            return whole
        owned = self.share.find(whole["ids"].numpy())
        return whole | {name: column[owned] for name, column in per_row_entries(whole).items()}

    def gather_state(self, state: State) -> State:
        state = self.local.own.whole_state(state)
        if "ids" not in state:
            return dict(state)
        columns = self._concatenated(per_row_entries(state))
        order = columns["ids"].argsort()
        return state | {name: column[order] for name, column in columns.items()}

    def _broadcast(self, tensors: dict[str, Tensor], source: int) -> dict[str, Tensor]:
        return {key: torch.from_numpy(self.broadcast(one.numpy(), source)) for key, one in tensors.items()}

    def _concatenated(self, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        by_rank = [self._broadcast(tensors, rank) for rank in range(self.channel.size)]
        return {key: torch.cat([part[key] for part in by_rank]) for key in tensors}


def per_row_entries(state: State) -> dict[str, Tensor]:
    """Return the entries that have a value for each row, in the same order on every rank."""
    return {name: one for name in sorted(state) if isinstance(one := state[name], Tensor) and one.ndim}
