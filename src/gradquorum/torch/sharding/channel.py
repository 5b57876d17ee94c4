"""The collectives of sharded tables. They have their own Gloo group, so they never pair with the program's."""

from __future__ import annotations

import datetime
import itertools
import logging
import math
import secrets
import zlib
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import ArrayLike, NDArray

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.cores import batch_scheduling
from gradquorum.core.values.text import printable
from gradquorum.torch import _compat

Ints = NDArray[np.int64]

_PATIENCE = datetime.timedelta(seconds=30)
"""A collective logs the likely cause once it has waited for this long."""
_NAME_BYTES = 120
_ADVICE = (
    "With sharded tables, all ranks must make the same calls in the same order. If batches use different tables, use "
    "gq.torch.fetch. To evaluate on some ranks only, enter `with ddp.uneven_lookups():` on all ranks"
)

_logger = logging.getLogger("gradquorum")


class Headers(NamedTuple):
    """What the ranks have announced to this rank. Both arrays are `[ranks, tables]`."""

    counts: Ints
    flags: Ints


class Channel:
    """Connects the ranks of a process group. The constructor and all methods are collectives.

    Each operation begins with a header of a fixed size, which names it. So ranks that disagree raise an error, whereas
    Gloo would abort on messages of unexpected sizes.

    Attributes:
        sent_bytes: the number of bytes that `all_to_all` has sent to other ranks.
    """

    def __init__(self, group: dist.ProcessGroup, num_tables: int) -> None:
        self.rank, self.size = group.rank(), group.size()
        self.sent_bytes = 0
        # The store may have outlived an elastic restart, and still hold the addresses of dead ranks.
        token = torch.tensor(secrets.randbits(63), device="cpu")
        dist.broadcast(token, dist.get_global_rank(group, 0), group)
        store = dist.PrefixStore(f"gradquorum/shards/{int(token)}", _compat.store_of(group))
        # Gloo's I/O thread spins while another thread holds a connection's lock, so it must not preempt that thread.
        with batch_scheduling():
            self._group = _compat.gloo_group_like(group, store)
        self._header = np.dtype(
            [("name", f"S{_NAME_BYTES}"), ("checksum", np.int64), ("numbers", np.int64, (2, num_tables))]
        )
        self._operation = ""
        self._work: dist.Work | None = None
        """Keeps the latest tensors alive. A Gloo thread that frees one while Python is exiting aborts the process."""

    def announce(self, operation: str, counts: ArrayLike = 0, flags: ArrayLike = 0) -> Headers:
        """Begin an operation, and return the headers of all ranks.

        Args:
            operation: a noun phrase for messages, such as "a lookup".
            counts: a number for each receiver and table.
            flags: a number for each table.

        Raises:
            InvalidArgumentError: the ranks have begun different operations. All of them raise.
        """
        return self.announce_async(operation, counts, flags)()

    def announce_async(self, operation: str, counts: ArrayLike, flags: ArrayLike) -> Callable[[], Headers]:
        """Start `announce`, and return a function that waits for its result."""
        name = operation.encode(errors="replace")
        checksum = zlib.crc32(name)  # The header truncates a long name.
        sent, received = np.empty((2, self.size), self._header)
        sent["name"], sent["checksum"] = name, checksum
        sent["numbers"][:, 0], sent["numbers"][:, 1] = counts, flags
        work = self._group.alltoall_base(_bytes_of(received), _bytes_of(sent), [], [])

        def result() -> Headers:
            self._operation = operation
            self._wait(work)
            for rank, other in enumerate(received["checksum"].tolist()):
                if other != checksum:
                    theirs = printable(received["name"][rank].decode(errors="replace"))
                    raise InvalidArgumentError(
                        f"rank {self.rank} has reached {operation}, but rank {rank} has reached {theirs}. {_ADVICE}"
                    )
            return Headers(received["numbers"][:, 0], received["numbers"][:, 1])

        return result

    def gather_floats(self, operation: str, numbers: ArrayLike) -> torch.Tensor:
        """Announce a number for each table, and return those of all ranks, `[ranks, tables]`."""
        bits = np.asarray(numbers, np.float64).view(np.int64)
        return torch.from_numpy(self.announce(operation, flags=bits).flags.view(np.float64))

    def all_to_all(self, arrays: Sequence[NDArray[Any]], sent: Ints, received: Ints) -> list[NDArray[Any]]:
        """Exchange the rows of several arrays in one collective, and return new arrays, ordered by sender.

        Args:
            arrays: contiguous arrays, whose rows are ordered by receiver.
            sent: the number of rows for each rank, `[ranks, arrays]`.
            received: the number of rows from each rank, `[ranks, arrays]`.
        """
        if not arrays:
            return []
        row_bytes = np.array([array.itemsize * math.prod(array.shape[1:]) for array in arrays])
        sent_bytes, received_bytes = sent * row_bytes, received * row_bytes
        by_array = [_split(array, sizes) for array, sizes in zip(arrays, sent_bytes.T.tolist(), strict=True)]
        by_rank = list(zip(*by_array, strict=True))
        # This rank's own rows need not be copied through Gloo.
        own, by_rank[self.rank] = by_rank[self.rank], (np.empty(0, np.uint8),)
        sent_bytes[self.rank] = received_bytes[self.rank] = 0
        outgoing = np.concatenate([piece for pieces in by_rank for piece in pieces])
        incoming = np.empty(received_bytes.sum(), np.uint8)
        splits = received_bytes.sum(1).tolist(), sent_bytes.sum(1).tolist()
        self._wait(self._group.alltoall_base(_bytes_of(incoming), _bytes_of(outgoing), *splits))
        self.sent_bytes += len(outgoing)
        pieces = _split(incoming, received_bytes.ravel().tolist())
        pieces[self.rank * len(arrays) : (self.rank + 1) * len(arrays)] = own
        return [
            np.concatenate(pieces[index :: len(arrays)]).view(array.dtype).reshape(-1, *array.shape[1:])
            for index, array in enumerate(arrays)
        ]

    def broadcast(self, array: NDArray[Any], source: int) -> NDArray[Any]:
        """Return a copy of the source's array. The first dimension may differ between ranks."""
        operation = self._operation
        shape = list(array.shape)
        if shape:
            shape[0] = int(self.announce(operation, len(array)).counts[source, 0])
            if shape[0] < 0:
                raise InvalidArgumentError(f"{operation}: rank {source} sent an invalid row count, {shape[0]}")
        result = array.copy() if self.rank == source else np.empty(shape, array.dtype)
        if result.size:
            options = dist.BroadcastOptions()
            options.rootRank = source
            self._wait(self._group.broadcast([_bytes_of(result)], options))
        return result

    def _wait(self, work: dist.Work) -> None:
        self._work = work
        try:
            work.wait(_PATIENCE)
            return
        except RuntimeError:
            if not work.is_completed():
                message = "rank %d has waited %g seconds for the other ranks to reach %s. %s"
                _logger.warning(message, self.rank, _PATIENCE.total_seconds(), self._operation, _ADVICE)
        work.wait()  # This raises if a rank has died, or at the process group's timeout.


def _bytes_of(array: NDArray[Any]) -> torch.Tensor:
    return torch.from_numpy(array.reshape(-1).view(np.uint8))


def _split(array: NDArray[Any], sizes: list[int]) -> list[NDArray[np.uint8]]:
    """Return views of consecutive pieces of an array's bytes. This is several times faster than `np.split`."""
    memory = array.reshape(-1).view(np.uint8)
    return [memory[end - size : end] for size, end in zip(sizes, itertools.accumulate(sizes), strict=True)]
