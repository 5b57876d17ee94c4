"""Makes a save or a load succeed on all ranks that share sharded tables, or raise on all of them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator, Mapping
from typing import TypeVar

import msgspec
import numpy as np

from gradquorum.core.errors import InvalidArgumentError, ResourceExhaustedError
from gradquorum.core.values.text import printable
from gradquorum.tables import checkpoint
from gradquorum.tables import folder as folders
from gradquorum.tables.checkpoint import Manifest, SavedTable
from gradquorum.torch.checkpoints.tables import LocalTable
from gradquorum.torch.sharding.channel import Channel

T = TypeVar("T")

_ERRORS = {kind.__name__: kind for kind in (InvalidArgumentError, ResourceExhaustedError, FileNotFoundError, OSError)}
"""These errors keep their class on the other ranks. Any other becomes a `RuntimeError` there."""
_SHARE_THE_FOLDER = "pass all ranks the same folder, on a file system that they share"


class _Failure(msgspec.Struct):
    """An exception, as the other ranks learn of it."""

    kind: str
    text: str
    errno: int | None = None

    @classmethod
    def of(cls, error: Exception) -> _Failure:
        if isinstance(error, OSError) and error.errno is not None:
            return cls("OSError", printable(str(error.strerror)), error.errno)
        kind = next((name for name, one in _ERRORS.items() if isinstance(error, one)), "")
        return cls(kind, printable(str(error) if kind else repr(error)))

    def as_error(self, rank: int) -> Exception:
        text = f"rank {rank} failed: {self.text}"
        if self.errno is not None:
            return OSError(self.errno, text)
        error: Exception = _ERRORS.get(self.kind, RuntimeError)(text)
        return error


class Ranks:
    """The ranks in one call of `save_checkpoint` or `load_checkpoint`. The constructor and all methods are collectives.

    Each method begins by asking whether a rank has failed. So a failure reaches the others wherever they wait next.
    """

    def __init__(self, channel: Channel, operation: str) -> None:
        self.rank = channel.rank
        self._channel = channel
        self._operation = operation
        self._has_failed = False
        self.check()

    def check(self, error: Exception | None = None) -> None:
        """Wait for all ranks, and raise if another one has failed. With `error`, report that this one has."""
        self._has_failed = True  # If anything below raises, the other ranks expect no further collective.
        failed = np.flatnonzero(self._channel.announce(self._operation, flags=error is not None).flags[:, 0]).tolist()
        if not failed:
            self._has_failed = False
            return
        message = self._broadcast(None if error is None else _Failure.of(error), failed[0])
        if error is None:
            raise msgspec.json.decode(message, type=_Failure).as_error(failed[0])

    @contextlib.contextmanager
    def together(self) -> Iterator[None]:
        """Leave the block together, with an exception on all ranks if it raised on any."""
        try:
            yield
        except Exception as error:
            if not (self._has_failed or self._channel.why_closed):
                self.check(error)
            raise
        self.check()

    def gather(self, value: T, kind: type[T]) -> list[T]:
        """Return the values of all ranks. They travel as JSON, and are validated against `kind`."""
        self.check()
        messages = [self._broadcast(value, rank) for rank in range(self._channel.size)]
        return [msgspec.json.decode(message, type=kind) for message in messages]

    def _broadcast(self, value: object, source: int) -> bytes:
        message = np.frombuffer(msgspec.json.encode(value), np.uint8)
        return self._channel.broadcast(self._operation, message, source).tobytes()

    def write(self, folder: str, tables: Mapping[str, LocalTable]) -> Manifest:
        """Write each rank's shards, and rank 0's other tables. Rank 0 must be inside `folders.save`."""
        ours = {name: table for name, table in tables.items() if table.shard or self.rank == 0}
        self.check_same({name: table.layout.kind for name, table in ours.items() if table.shard})
        # Rank 0's temporary manifest has a random name, so no other folder has it.
        markers = self.gather(folders.half_written_in(folder) if self.rank == 0 else [], list[str])[0]
        with self.together():
            if not any(os.path.exists(os.path.join(folder, name)) for name in markers):
                raise InvalidArgumentError(f"{folder}: this is not the folder of rank 0; {_SHARE_THE_FOLDER}")
        with self.together():  # After a failure, rank 0 must not clean up while others are still writing.
            saved = {name: table.write(folder) for name, table in ours.items()}
        return checkpoint.joined(0, tables, self.gather(saved, dict[str, SavedTable]))

    def check_same(self, arguments: object) -> None:
        """Raise unless all ranks have the same description of the tables and optimizers that they were given."""
        for rank, other in enumerate(self.gather(ascii(arguments), str)):
            if other != ascii(arguments):
                raise InvalidArgumentError(
                    f"{self._operation}: rank {self.rank} has {arguments}, but rank {rank} has {printable(other)}; "
                    "pass the same model and optimizers on all ranks"
                )

    def check_same_checkpoint(self, folder: str, manifest: Manifest) -> None:
        """Raise unless all ranks have opened the same checkpoint, or copies of it."""
        for rank, mark in enumerate(self.gather(manifest.mark, str)):
            if mark != manifest.mark:
                raise InvalidArgumentError(f"{folder}: rank {rank} has found another checkpoint; {_SHARE_THE_FOLDER}")
