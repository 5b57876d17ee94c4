"""The server that shares accumulators between the processes of one machine."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from typing import Literal, NoReturn, Self, TypedDict, Unpack, overload

from gradquorum.api.accumulators import ConditionalAccumulator, SparseConditionalAccumulator
from gradquorum.api.argument_types import DTypeLike, ShapeLike
from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core.errors import InvalidArgumentError, show
from gradquorum.core.inputs.arguments import check_count
from gradquorum.core.inputs.paths import check_folder
from gradquorum.core.inputs.specs import AbstractSpec, AccumulatorSpec, EngineName, Reduction
from gradquorum.core.inputs.staleness import Staleness
from gradquorum.core.system.support import require_processes
from gradquorum.targets.interface import AbstractClient, AbstractServer

# Import the client eagerly. A child that is forked while another thread is importing it would deadlock on that import.
from gradquorum.targets.server.client.client import open_remote
from gradquorum.targets.server.service.service import Service


class GroupOptions(TypedDict, total=False):
    """Keyword arguments of `Server.group`, for type checkers."""

    name: str
    order: Literal["arrival", "worker"]
    compact: bool
    accumulate_dtype: DTypeLike | None
    on_nonfinite: Literal["keep", "skip", "raise"]
    expected_workers: int | None
    max_per_worker: int | None
    max_bytes: int | None
    on_full: Literal["raise", "block"]
    staleness: Staleness
    num_threads: int | None
    engine: EngineName | None


class AccumulatorOptions(GroupOptions, total=False):
    """Keyword arguments of `Server.accumulator`, for type checkers."""

    reduction_type: Reduction


class Server(AbstractServer):
    """A server that hosts accumulators and groups for other processes on this machine.

    Clients pass ``target=address`` and a `shared_name`. The server runs in background threads of this process until
    `close()` is called, the ``with`` block ends or the process exits. The accumulators' state lives in this process, so
    a client that dies loses only a gradient that it was still sending.

    An accumulator closes when its last handle is closed, unless the server checkpoints the accumulator.

    An accumulator with a `shared_name` survives the death of the process that holds its last handle. The accumulator
    keeps its step, and still recognizes retried gradients. It stays open until a new handle is opened and closed, or
    until the server closes.

    An accumulator without a `shared_name` can be reached only through the handle that created it and pickled copies of
    that handle. A name is limited to 65,535 characters, and a group is limited to 4096 tensors.

    Args:
        address: the path of the Unix socket. Its folder is created with mode 0700 if necessary, and files left by a
            dead server are replaced. None creates a socket in a new folder.
        authkey: the authentication key that clients must know, as bytes. None generates a key and stores it next to the
            socket in a file with mode 0600, where all processes of this user can find it. The authentication handshake
            must finish within 2 s. A client that was too slow retries for 30 s.
        max_bytes: the total memory budget for shared memory and all accumulators, or None for no limit. An apply that
            would exceed it raises `ResourceExhaustedError`, or waits if the accumulator has ``on_full="block"``.
            Gradients applied through this server's own `accumulator` and `group` handles count toward the budget, but
            are never rejected because of it.
        checkpoint: a folder in which to persist accumulators, created if necessary, or None for no persistence.
            Accumulators with a `shared_name` then outlive their handles and the server. The next server that uses the
            folder restores them, and ``close(for_all=True)`` deletes them.
        checkpoint_every: the number of seconds after which a changed accumulator is saved. It is also saved before and
            after each take. With 0, each change is saved before the client gets its reply. ``docs/checkpoints.md``
            describes the guarantees.

    Raises:
        InvalidArgumentError: a running server already uses the address or the folder, the socket's folder cannot be
            created, or an argument is invalid.
        UnsupportedSystemError: the operating system is not Linux.

    Threads:
        All methods are thread-safe. Each connection has one thread, which uses no CPU while idle. In the server's own
        process, a finalizer or signal handler can interrupt the server's code. Such a handler may call `close` or
        a handle's `leave`. These two calls then run in the background. Any other call over the socket would deadlock,
        so it raises an error instead.

    Example:
        >>> import gradquorum as gq
        >>> with gq.Server() as server:
        ...     acc = gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target=server.address)
        ...     _ = acc.apply_grad([3], [[1.0]])
        ...     print(gq.attach("emb", server.address).take_grad(1).indices)
        [3]

    Children:
        With ``spawn`` or ``forkserver``, a pickled handle includes a custom `authkey` only if the handle is an argument
        of a new child process. Handles in the tasks of a `multiprocessing.Pool` lack the key, so create the pool with
        ``initializer=gq.connect, initargs=(address, authkey)``.

        A forked child inherits the authentication keys, and any default target set by `gq.connect`. In the child,
        an inherited `Server` object acts as a client of the parent's server. If the child closes its handles or exits,
        the parent's handles stay open. If the child inherits a `gq.SyncReplicas` training loop, it can call the loop's
        `worker` method to submit gradients, but it cannot call `run`.

    Memory:
        * Concurrent applies can exceed `max_bytes` by one gradient per connection. To limit applies through the
          server's own handles, create those handles with their own `max_bytes`.
        * Workers send gradients over 4 KiB through shared memory. The server copies a small one, which therefore counts
          twice toward `max_bytes`. For a large gradient, only the ids are copied. A worker keeps one or two shared
          buffers for reuse. The server frees these buffers when it needs room for other gradients.
        * A request for 16 MiB or more of shared memory, for a gradient or a result, is rejected if it exceeds the free
          memory of the machine, the process's cgroup or a parent cgroup (v1 and v2). The page cache counts as free, but
          swap does not. A shared array from `gq.shared_table` uses memory only for pages that are written, so it is
          rejected only if it exceeds the machine's total memory or the cgroup's limit.
        * If shared memory or a process's file descriptors run out, the call raises `ResourceExhaustedError`. Nothing
          has changed, and a completed round is kept for the next take. If the server runs out of descriptors, a call
          that needs a new connection raises `UnavailableError` after 30 s, and other calls continue.

    Delivery:
        The server keeps a round until the client has acknowledged the result of its take. If the client dies before
        that, the next take returns the round.

        For a blocking (not async) take, the server also confirms the acknowledgment. If the client dies without reading
        the confirmation, the next take returns the round. If the client hangs without reading it, the round counts as
        delivered after 30 s.

        If Ctrl-C or another signal handler raises during a take, the client retracts its acknowledgment, and the next
        take returns the round. This works for only 0.1 s after the acknowledgment. If a slow handler raises later than
        that, the round is lost.

    Saves:
        A take saves the checkpoint two or three times. The first save contains the round, so that a restarted server
        can deliver it again. The later saves omit the round.

        With ``checkpoint_every=0``, the server keeps an append-only journal, so the bytes written are proportional to
        the bytes applied. The journal records each gradient, and each change of the step or the workers. Gradients that
        arrive together are written as one record. In this mode, a full snapshot is written only:

        * for a take, `discard` or `load_state_dict`;
        * after a restart or a failed save;
        * when the server ran short of memory and replaced gradients with their sum before it could journal them;
        * when the journal exceeds ``2 * (snapshot size + size of the accumulated gradients) + 32 MiB``.
    """

    def __init__(
        self,
        address: str | os.PathLike[str] | None = None,
        *,
        authkey: bytes | None = None,
        max_bytes: int | None = None,
        checkpoint: str | os.PathLike[str] | None = None,
        checkpoint_every: float = 30.0,
    ) -> None:
        require_processes("Server", "use threads and the local target")
        if max_bytes is not None:
            max_bytes = check_count("max_bytes", max_bytes, or_none=True)
        if checkpoint is not None:
            checkpoint = check_folder("checkpoint", checkpoint)
        if type(checkpoint_every) not in (int, float) or not 0 <= checkpoint_every <= threading.TIMEOUT_MAX:
            raise InvalidArgumentError(f"checkpoint_every: expected seconds, 0 or more; got {show(checkpoint_every)}")
        self._service = Service(address, authkey, max_bytes, checkpoint, checkpoint_every)

    @property
    def address(self) -> str:
        """The absolute path of the socket, which clients pass as `target`."""
        return self._service.address

    @overload
    def accumulator(
        self,
        dtype: DTypeLike,
        shape: ShapeLike | None = None,
        shared_name: str | None = None,
        *,
        dense: Literal[False] = ...,
        **options: Unpack[AccumulatorOptions],
    ) -> SparseConditionalAccumulator: ...
    @overload
    def accumulator(
        self,
        dtype: DTypeLike,
        shape: ShapeLike | None = None,
        shared_name: str | None = None,
        *,
        dense: Literal[True],
        **options: Unpack[AccumulatorOptions],
    ) -> ConditionalAccumulator: ...
    @overload
    def accumulator(
        self,
        dtype: DTypeLike,
        shape: ShapeLike | None = None,
        shared_name: str | None = None,
        *,
        dense: bool,
        **options: Unpack[AccumulatorOptions],
    ) -> SparseConditionalAccumulator | ConditionalAccumulator: ...
    def accumulator(
        self,
        dtype: DTypeLike,
        shape: ShapeLike | None = None,
        shared_name: str | None = None,
        *,
        dense: bool = False,
        **options: Unpack[AccumulatorOptions],
    ) -> SparseConditionalAccumulator | ConditionalAccumulator:
        """Return a handle to an accumulator on this server. In this process, its calls bypass the socket.

        After unpickling, and in a forked child, the handle connects through the socket. Thousands of such handles slow
        down this process's own calls through the socket, but not those of other processes.

        The result is a `SparseConditionalAccumulator`, or a `ConditionalAccumulator` if `dense` is True. The other
        arguments go to that class's constructor. Clients attach by `shared_name`, and None generates a unique name.

        Raises:
            InvalidArgumentError: an argument is invalid, or the accumulator with that name has other settings.
            ClosedError: the server is closed.
        """
        kind = ConditionalAccumulator if dense else SparseConditionalAccumulator
        return kind(dtype, shape, shared_name, target=self, **options)

    def group(
        self, members: Mapping[str, AbstractSpec], shared_name: str | None = None, **options: Unpack[GroupOptions]
    ) -> AccumulatorGroup:
        """Return a handle to a group on this server, like `accumulator`. See `AccumulatorGroup` for the arguments."""
        return AccumulatorGroup(members, shared_name, target=self, **options)

    def close(self) -> int:
        """Close all accumulators and connections, and remove the socket. Closing again is a no-op.

        Blocked takes in any process raise `CancelledError`, and later calls raise `ClosedError`. Accumulators that are
        persisted in the checkpoint folder are saved. In a forked child this is a no-op: the parent owns the server.

        Returns:
            The number of accepted gradients that were discarded because they were neither taken nor persisted.

        Raises:
            GradQuorumError: an accumulator could not be saved, and its file is unchanged. Everything is still closed.
        """
        return self._service.close()

    def _open(self, spec: AccumulatorSpec | None, shared_name: str) -> AbstractClient:
        """Open an accumulator for this process, bypassing the socket unless this is a forked child."""
        if self._service.is_foreign:
            return open_remote(self.address, shared_name, spec, create=True)
        return self._service.open(spec, shared_name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a Server cannot be pickled or copied; send its address instead")

    def __repr__(self) -> str:
        if self._service.is_foreign:
            return f"<Server at {self.address}: owned by the parent process>"
        state = "closed" if self._service.closing else f"{len(self._service.registry.all())} accumulators"
        return f"<Server at {self.address}: {state}>"
