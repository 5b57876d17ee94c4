"""A shard's part of the tables of `Parameters`: its rows, their optimizer state, and the lookups that wait for them."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.errors import DeadlineExceededError, InvalidArgumentError, ParametersClosedError, parameters_lost
from gradquorum.core.inputs.specs import RoundSpec, SparseSpec
from gradquorum.core.system.memory import available_bytes
from gradquorum.tables import checkpoint
from gradquorum.tables.folder import History
from gradquorum.tables.settings import Keying
from gradquorum.tables.table import Part
from gradquorum.tables.table_set import TableSet
from gradquorum.targets.ray.protocol.messages import Stamp
from gradquorum.targets.ray.protocol.parameters import Layout, Order, TableStatus, Version

R = TypeVar("R")


class ShardTables:
    """Only the shard's event loop calls this. Updates and lookups run in it, so a lookup never sees half an update.

    Drawing, saving and loading take long and run in a thread, one at a time. Meanwhile their maker has the coordinator
    hold updates back.

    Attributes:
        status: what the coordinator asks for after a failure.
    """

    def __init__(self, spec: RoundSpec, index: int) -> None:
        self._spec, self._index = spec, index
        self.status = TableStatus()
        self._tables: TableSet | None = None
        self._stamp: Stamp = (0, 0)
        self._is_round_over = False
        self._makers: dict[bytes, asyncio.Future[None]] = {}
        """For each `Parameters` that may write, the task that waits for the death of its process."""
        self._changed = asyncio.Event()
        """Set and replaced whenever a wait may be over."""
        self._working = asyncio.Lock()
        self._parts: Iterator[Part] = iter(())
        """What is left of the table that a maker is reading."""

    def _set(self, **fields: Any) -> None:
        """Change the status, and wake all that wait."""
        self.status = self.status._replace(**fields)
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    def _allocated(self) -> TableSet:
        if self._tables is None:
            raise parameters_lost()
        return self._tables

    def _whole(self) -> Version:
        if self.status.is_closed:
            raise ParametersClosedError("these parameters have been closed by the process that made them")
        if self.status.version is None:
            raise parameters_lost()
        return self.status.version

    async def _in_thread(self, work: Callable[..., R], *arguments: Any) -> R:
        async with self._working:
            return await asyncio.to_thread(work, *arguments)

    # Workers

    async def lookup(
        self, request: tuple[Any, ...], stamp: Stamp, timeout: float | None, waits_for_maker: bool
    ) -> tuple[Version, Any]:
        """Call a method that reads the `TableSet`, given with its arguments, once the update with that stamp is made.

        With `waits_for_maker` it also waits while tables are being loaded, or are lost and will be.
        """
        if self._must_wait(stamp, waits_for_maker):
            try:
                async with asyncio.timeout(timeout):
                    while self._must_wait(stamp, waits_for_maker):
                        await self._changed.wait()
            except TimeoutError:
                raise DeadlineExceededError(
                    f"lookup: shard {self._index} is still being updated or restored after {timeout} s", have=0, need=1
                ) from None
        return self._whole(), request[0](self._allocated(), *request[1:])

    def _must_wait(self, stamp: Stamp, waits_for_maker: bool) -> bool:
        status = self.status
        if self._is_round_over or status.is_closed:
            return False
        if status.version is not None:
            return self._stamp < stamp
        is_lost_for_good = status.is_bound and not status.is_recoverable and self._tables is None
        return waits_for_maker and not is_lost_for_good

    # The coordinator

    def begin(self, incarnation: int) -> TableStatus:
        """End the waits for the updates of earlier incarnations, which will not come any more."""
        self._stamp = (incarnation, 0)
        self._set()
        return self.status

    def update(self, order: Order, gradients: Iterable[tuple[str, Any]]) -> None:
        """Step the tables by the merged members of an order's plans. If that fails, they are no longer whole."""
        version, tables, self._stamp = self._whole(), self._allocated(), order.stamp
        self._set(version=None)
        for name, gradient in gradients:
            rate, factor, optimizer = order.members[name]
            if optimizer is not None:
                tables[name].layout = tables[name].layout._replace(optimizer=optimizer)
            for write in tables.prepare([(name, gradient)], {name: rate}, factor):
                write()
        self._set(version=version._replace(step=order.step), last_update=order.update)

    async def try_steps(self, rates: Mapping[str, float]) -> None:
        """Raise if an optimizer fails at its next step."""
        for name, table in self._allocated().items():
            try:
                if name in rates:
                    table.next_step(rates[name], dense=not isinstance(self._spec.members[name], SparseSpec))
            except Exception as error:  # as text: the chief may not be able to unpickle it
                raise InvalidArgumentError(
                    f"optimizer: {name}: row_update raised {error!r}; the round is kept"
                ) from None

    async def reserve(self, counts: Mapping[str, int]) -> None:
        """Get the memory for so many more ids of some tables."""
        for name, count in counts.items():
            self._allocated()[name].reserve(count)

    async def get_status(self) -> TableStatus:
        return self.status

    async def lose(self, is_recoverable: bool) -> None:
        """Free the tables, because another shard's are gone or at another step."""
        self._tables = None
        self._set(is_bound=True, is_closed=False, is_recoverable=is_recoverable, version=None)

    async def outlive_round(self) -> None:
        """Return when no maker is left. Until then the tables can be read and saved without their coordinator."""
        self._is_round_over = True
        self._set()
        while self._makers:
            await self._changed.wait()

    # Makers

    async def memory(self) -> tuple[str, int]:
        """Return the name of this machine, and the bytes that it has left."""
        return socket.gethostname(), available_bytes()

    async def join(self, maker: bytes, keepalive: list[Any], layout: Layout, is_recoverable: bool) -> None:
        """Register a maker and its settings. Unless the tables are whole, make new ones of zeros for it to fill.

        `keepalive` holds a call of the maker's that never returns: the reference fails when that process dies.
        """
        if self.status.version is None:
            self._tables = None
            self._tables = await self._in_thread(TableSet, layout, self._spec.options)
        for name, table in self._allocated().items():
            if table.layout.kind != layout[name].kind:
                raise InvalidArgumentError(
                    f"optimizer: {name}: expected {table.layout.kind}, as in the Parameters that this group has "
                    f"already, got {layout[name].kind}; close those first, or make another group"
                )
        for name, table in self._allocated().items():
            table.layout = table.layout._replace(optimizer=layout[name].optimizer)
        if maker not in self._makers:
            self._makers[maker] = asyncio.ensure_future(self._leave_with(maker, keepalive[0]))
        self._set(is_closed=False, is_recoverable=is_recoverable)

    async def _leave_with(self, maker: bytes, keepalive: Any) -> None:
        from ray.exceptions import RayError

        with contextlib.suppress(RayError):
            await keepalive
        del self._makers[maker]
        self._set()

    async def leave(self, maker: bytes, closes: bool) -> None:
        """Unregister a maker. If it `closes` and was the last, free the tables; else they wait for the next one."""
        if maker in self._makers:
            self._makers.pop(maker).cancel()
        if closes and not self._makers:
            self._tables, self.status = None, TableStatus(is_closed=True)
        self._set()

    async def work(self, function: Callable[..., R], *arguments: Any) -> R:
        """Call a function of the tables in a thread."""
        return await self._in_thread(function, self._allocated(), *arguments)

    async def assign(self, name: str, ids: NDArray[np.int64], rows: NDArray[Any]) -> None:
        self._allocated()[name].assign(ids, rows)

    async def remove(self, name: str, ids: NDArray[np.int64]) -> None:
        self._allocated().keyed(name).remove(ids)

    async def begin_reading(self, name: str, num_rows: int) -> int:
        """Have `read_part` return a table, at most so many ids at a time. Return its number of updates."""
        self._whole()
        table = self._allocated()[name]
        self._parts = table.parts(num_rows)
        return table.num_updates

    async def read_part(self) -> Part | None:
        """Return the next ids with their columns, or None at the end."""
        self._whole()
        part = next(self._parts, None)
        return part and {column: array.copy() for column, array in part.items()}

    async def read_keying(self, name: str) -> tuple[Keying, int]:
        """Return the settings and the clock of a keyed table."""
        self._whole()
        table = self._allocated().keyed(name)
        return table.keying, table.clock

    async def clear(self, name: str, keying: Keying, clock: int) -> None:
        """Empty a keyed table, and give it other settings and another clock."""
        self._allocated().keyed(name).clear(keying, clock)

    async def write_part(self, name: str, part: Part) -> None:
        """Replace rows with their optimizer's state."""
        self._allocated()[name].restore(part)

    async def set_num_updates(self, name: str, num_updates: int) -> None:
        self._allocated()[name].num_updates = num_updates

    async def load(self, folder: str, manifest: checkpoint.Manifest) -> None:
        """Copy a checkpoint into the tables, which are not whole until `commit`."""
        self._set(version=None)
        await self.work(checkpoint.load_tables, folder, manifest)

    async def commit(self, version: Version, history: History) -> None:
        """Declare the tables whole."""
        self._allocated()
        self._set(is_bound=True, version=version, history=history)

    async def try_writing(self, folder: str) -> None:
        await self._in_thread(checkpoint.try_writing, folder)

    async def save(self, folder: str) -> tuple[Version, dict[str, checkpoint.SavedTable]]:
        """Write this shard's files of a checkpoint."""
        version = self._whole()
        saved = await self.work(checkpoint.write_tables, folder)
        if self._whole() != version:
            raise parameters_lost()  # an update came between, after the coordinator's restart; the maker tries again
        return version, saved
