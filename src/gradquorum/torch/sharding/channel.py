"""The collectives of sharded tables. They have their own Gloo group, so they never pair with the program's."""

from __future__ import annotations

import contextlib
import ctypes
import datetime
import itertools
import logging
import math
import secrets
import threading
import weakref
import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, TypeVar

import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import ArrayLike, NDArray

from gradquorum.core.errors import InvalidArgumentError, UnavailableError
from gradquorum.core.system.cores import batch_scheduling
from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.locks import new_rlock, try_acquire
from gradquorum.core.values.text import printable
from gradquorum.torch import _compat

T = TypeVar("T")
Ints = NDArray[np.int64]

_PATIENCE = datetime.timedelta(seconds=30)
"""A collective logs the likely cause once it has waited for this long."""
_NAME_BYTES = 120
_ADVICE = (
    "With sharded tables, all ranks must make the same calls in the same order. If batches use different tables, use "
    "gq.torch.fetch. To evaluate on some ranks only, enter `with ddp.uneven_lookups():` on all ranks"
)

_RESTART = (
    "the sharded tables cannot be used or saved any more, so restart from your last checkpoint. To stop cleanly, let a "
    "signal handler only set a flag, and have all ranks save between two steps"
)

_logger = logging.getLogger("gradquorum")
_channels: weakref.WeakSet[Channel] = weakref.WeakSet()
_inherited: list[Channel] = []
"""The channels that exist during a fork."""


class Headers(NamedTuple):
    """What the ranks have announced to this rank. Both arrays are `[ranks, tables]`."""

    counts: Ints
    flags: Ints


class Announcement:
    """The beginning of an exchange. `received` has the ranks' headers once `work` is done."""

    work: dist.Work
    is_suspended = False
    """Whether no rank can go on with this exchange for now."""

    def __init__(self, operation: str, received: NDArray[np.void]) -> None:
        self.operation, self.received = operation, received
        self.thread = threading.get_ident()


class Channel:
    """Connects the ranks of a process group. The constructor and the methods are collectives.

    Each operation begins with a header of a fixed size, which names it. So ranks that disagree raise an error, whereas
    Gloo would abort on messages of unexpected sizes. For the same reason, an interrupted exchange closes the channel.

    Attributes:
        token: a large random number that identifies the channel on all its ranks.
        ranks: the global ranks.
        has_disagreed: whether the ranks began different operations in the latest exchange.
        why_closed: why the channel cannot be used, or None.
        sent_bytes: the number of bytes that `all_to_all` has sent to other ranks.
    """

    def __init__(self, group: dist.ProcessGroup, num_tables: int) -> None:
        self.rank, self.size = group.rank(), group.size()
        self.sent_bytes = 0
        # The store may have outlived an elastic restart, and still hold the addresses of dead ranks.
        token = torch.tensor(secrets.randbits(62) | 1 << 62, device="cpu")
        dist.broadcast(token, dist.get_global_rank(group, 0), group)
        self.token, self.ranks = int(token), dist.get_process_group_ranks(group)
        store = dist.PrefixStore(f"gradquorum/shards/{self.token}", _compat.store_of(group))
        # Gloo's I/O thread spins while another thread holds a connection's lock, so it must not preempt that thread.
        with batch_scheduling():
            self._group = _compat.gloo_group_like(group, store)
        self._header = np.dtype(
            [("name", f"S{_NAME_BYTES}"), ("checksum", np.int64), ("numbers", np.int64, (2, num_tables))]
        )
        self._work: dist.Work | None = None
        """Keeps the latest tensors alive. A Gloo thread that frees one while Python is exiting aborts the process."""
        self._lock = new_rlock()
        self._unfinished: list[Announcement] = []
        """The exchanges that have begun. Only success removes one, so no interruption can go unnoticed."""
        self.has_disagreed = False
        self.why_closed: str | None = None
        _channels.add(self)

    @contextlib.contextmanager
    def exclusively(self, operation: str) -> Iterator[None]:
        """Keep other threads away from the tables. This is not a collective."""
        [is_acquired] = try_acquire(self._lock)
        try:
            if not is_acquired:
                raise _other_thread_error(operation)
            yield
        finally:
            if is_acquired:
                self._lock.release()

    def begin(
        self, operation: str, counts: ArrayLike = 0, flags: ArrayLike = 0, *, during: Announcement | None = None
    ) -> Announcement:
        """Send the headers of an exchange without waiting. Pass the result to `finish`.

        Args:
            operation: a noun phrase for messages, such as "a lookup".
            counts: a number for each receiver and table.
            flags: a number for each table.
            during: an exchange that all ranks have begun, and will finish after this one.

        Raises:
            UnavailableError: an earlier exchange was interrupted.
        """
        name = operation.encode(errors="replace")
        sent, received = np.empty((2, self.size), self._header)
        sent["name"], sent["checksum"] = name, zlib.crc32(name)  # The header truncates a long name.
        sent["numbers"][:, 0], sent["numbers"][:, 1] = counts, flags
        with self.exclusively(operation):
            for earlier in self._unfinished[-1:]:
                if earlier.thread != threading.get_ident() and not self.why_closed:
                    raise _other_thread_error(operation)
                if earlier is not during and not earlier.is_suspended:
                    self._close(earlier)
            if self.why_closed:
                raise UnavailableError(f"{operation}: {self.why_closed}")
            announcement = Announcement(operation, received)
            self._unfinished.append(announcement)
            announcement.work = self._group.alltoall_base(_bytes_of(received), _bytes_of(sent), [], [])
        return announcement

    def finish(self, announcement: Announcement, communicate: Callable[[Headers], T]) -> T:
        """Wait for the headers of all ranks, and return ``communicate(headers)``, which may call `all_to_all`.

        Raises:
            InvalidArgumentError: the ranks have begun different operations. All of them raise.
        """
        operation, received = announcement.operation, announcement.received
        try:
            self._wait(announcement.work)
            checksums = received["checksum"].tolist()
            others = [rank for rank, checksum in enumerate(checksums) if checksum != checksums[self.rank]]
            self.has_disagreed = bool(others)
            if not others:
                result = communicate(Headers(received["numbers"][:, 0], received["numbers"][:, 1]))
        except InvalidArgumentError:  # The other ranks may be about to report the same invalid message.
            raise
        except BaseException:
            self._close(announcement)
            raise
        self._unfinished.remove(announcement)
        if others:
            theirs = printable(received["name"][others[0]].decode(errors="replace"))
            raise InvalidArgumentError(
                f"rank {self.rank} has reached {operation}, but rank {others[0]} has reached {theirs}. {_ADVICE}"
            )
        return result

    def _close(self, unfinished: Announcement) -> None:
        """Refuse further use, and disconnect, so that the other ranks raise instead of waiting."""
        if self.why_closed:
            return
        self.why_closed = f"{unfinished.operation} was interrupted on rank {self.rank}; {_RESTART}"
        # Gloo has no method to disconnect, but it closes all connections when a receive times out.
        for rank in set(range(self.size)) - {self.rank}:
            with contextlib.suppress(RuntimeError):
                self._group.recv([torch.empty(1, device="cpu")], rank, 0).wait(datetime.timedelta(milliseconds=1))

    def announce(self, operation: str, counts: ArrayLike = 0, flags: ArrayLike = 0) -> Headers:
        """Exchange only headers. See `begin` and `finish`."""
        return self.finish(self.begin(operation, counts, flags), lambda headers: headers)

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
        if len(arrays) == 1:  # Its rows are in the order of the message already, so no copy is needed.
            result = np.empty((received.sum(), *arrays[0].shape[1:]), arrays[0].dtype)
            self._exchange_bytes(result, arrays[0], received_bytes, sent_bytes)
            return [result]
        by_array = [_split(array, sizes) for array, sizes in zip(arrays, sent_bytes.T.tolist(), strict=True)]
        by_rank = list(zip(*by_array, strict=True))
        # This rank's own rows need not be copied through Gloo.
        own, by_rank[self.rank] = by_rank[self.rank], (np.empty(0, np.uint8),)
        sent_bytes[self.rank] = received_bytes[self.rank] = 0
        outgoing = np.concatenate([piece for pieces in by_rank for piece in pieces])
        incoming = np.empty(received_bytes.sum(), np.uint8)
        self._exchange_bytes(incoming, outgoing, received_bytes, sent_bytes)
        pieces = _split(incoming, received_bytes.ravel().tolist())
        pieces[self.rank * len(arrays) : (self.rank + 1) * len(arrays)] = own
        return [
            np.concatenate(pieces[index :: len(arrays)]).view(array.dtype).reshape(-1, *array.shape[1:])
            for index, array in enumerate(arrays)
        ]

    def _exchange_bytes(self, incoming: NDArray[Any], outgoing: NDArray[Any], received: Ints, sent: Ints) -> None:
        sizes = sent.sum(1).tolist()
        self._wait(self._group.alltoall_base(_bytes_of(incoming), _bytes_of(outgoing), received.sum(1).tolist(), sizes))
        self.sent_bytes += sum(sizes) - sizes[self.rank]

    def broadcast(self, operation: str, array: NDArray[Any], source: int) -> NDArray[Any]:
        """Return a copy of the source's array. The first dimension may differ between ranks."""

        def communicate(headers: Headers) -> NDArray[Any]:
            length = int(headers.counts[source, 0])
            if length < 0:
                raise InvalidArgumentError(f"{operation}: rank {source} sent an invalid row count, {length}")
            shape = (length, *array.shape[1:]) if array.ndim else ()
            result = array.copy() if self.rank == source else np.empty(shape, array.dtype)
            if result.size:
                options = dist.BroadcastOptions()
                options.rootRank = source
                self._wait(self._group.broadcast([_bytes_of(result)], options))
            return result

        return self.finish(self.begin(operation, len(np.atleast_1d(array))), communicate)

    def _wait(self, work: dist.Work) -> None:
        self._work = work
        try:
            work.wait(_PATIENCE)
            return
        except RuntimeError:
            if not work.is_completed():
                message = "rank %d has waited %g seconds for the other ranks to reach %s. %s"
                _logger.warning(message, self.rank, _PATIENCE.total_seconds(), self._unfinished[-1].operation, _ADVICE)
        work.wait()  # This raises if a rank has died, or at the process group's timeout.


def _other_thread_error(operation: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{operation}: another thread is using the sharded tables; train, evaluate and save them in one thread, "
        "because all ranks must do that in the same order"
    )


def _abandon_inherited() -> None:
    """Leak the channels in a forked child. Freeing a Gloo group would wait for threads that only the parent has."""
    for channel in _inherited:
        channel.why_closed = "a forked process, such as a DataLoader worker, cannot use sharded tables; return the ids"
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(channel))
    _inherited.clear()


at_fork(
    before=lambda: _inherited.extend(_channels), after_in_parent=_inherited.clear, after_in_child=_abandon_inherited
)


def _bytes_of(array: NDArray[Any]) -> torch.Tensor:
    return torch.from_numpy(array.reshape(-1).view(np.uint8))


def _split(array: NDArray[Any], sizes: list[int]) -> list[NDArray[np.uint8]]:
    """Return views of consecutive pieces of an array's bytes. This is several times faster than `np.split`."""
    memory = array.reshape(-1).view(np.uint8)
    return [memory[end - size : end] for size, end in zip(sizes, itertools.accumulate(sizes), strict=True)]
