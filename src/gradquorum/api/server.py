"""The server, for several processes on one machine."""

from __future__ import annotations

import os
import threading
from collections.abc import Mapping
from typing import Any, Literal, NoReturn, Self, TypedDict, Unpack, overload

from gradquorum.api.accumulators import ConditionalAccumulator, SparseConditionalAccumulator
from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arguments import check_count
from gradquorum.core.inputs.specs import AbstractSpec, EngineName, Reduction, RoundSpec
from gradquorum.core.inputs.staleness import Staleness
from gradquorum.core.system.support import require_processes
from gradquorum.targets.interface import AbstractServer, AbstractTarget

# Not lazily: a child that is forked while another thread imports the client would wait for that import for ever.
from gradquorum.targets.process.client.target import open_remote
from gradquorum.targets.process.server.service import Service


class GroupOptions(TypedDict, total=False):
    """Keyword arguments of `Server.group`, for type checkers."""

    name: str
    order: Literal["arrival", "worker"]
    compact: bool
    accumulate_dtype: Any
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
    """Hosts accumulators and groups for other processes on this machine, which use `target=address, shared_name=...`.

    It serves from threads of this process until `close()`, the end of the ``with`` block or of the process. The rounds
    live here, so a client that dies loses only what it had not committed. A round closes with its last handle, unless
    that handle's process died: then it stays, with its step and sequence numbers, until somebody attaches again and
    closes it, or the server is closed. A round without a `shared_name` is reached only through the handle that made it,
    and pickled copies of that. Names of rounds and workers may have 256 KiB, and a group may have 4096 members.

    Args:
        address: path of the Unix socket. Its folder is created with mode 0700 if necessary, and what a dead server left
            there is replaced. None creates a socket in a new directory.
        authkey: the key that clients must know, as bytes. None creates one and keeps it beside the socket in a file
            with mode 0600, where all processes of this user find it. Both sides prove within 2 s that they know the
            key; a client that was too slow tries again for 30 s.
        max_bytes: memory budget for shared memory and all rounds together; None for no limit. What does not fit is
            refused with `ResourceExhaustedError`, or waits if the accumulator has ``on_full="block"``. What this
            process applies through `accumulator` and `group` counts, but is never refused for that.
        checkpoint: folder in which to keep rounds, created if necessary; None keeps none. Rounds with a `shared_name`
            then outlive their handles and the server: the next server with this folder continues them, and
            ``close(for_all=True)`` ends them.
        checkpoint_every: seconds after which a changed round is saved, in addition to before and after each take. 0
            saves each change before the client gets its answer. ``docs/checkpoints.md`` says what that promises.

    Raises:
        InvalidArgumentError: a living server already uses the address or the folder, the folder of the address cannot
            be created, or an argument is invalid.
        UnsupportedSystemError: this is not Linux.

    Threads:
        All methods may be called from any thread. Each connection has one thread; idle ones cost nothing. A finalizer
        or signal handler that interrupts a server in its own process may call `leave` and `close`, which are then done
        in the background. Other calls over the address are refused there, because they would wait for themselves.

    Example:
        >>> import gradquorum as gq
        >>> with gq.Server() as server:
        ...     acc = gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target=server.address)
        ...     _ = acc.apply_grad([3], [[1.0]])
        ...     print(gq.attach("emb", server.address).take_grad(1).indices)
        [3]

    Children:
        With ``spawn`` or ``forkserver``, an `authkey` of your own reaches a child only while that child is being
        started. So the workers of a `multiprocessing.Pool` need ``initializer=connect, initargs=(address, authkey)``.

        A forked child inherits the keys and the default target, and reaches an inherited server over its socket. When
        it calls `close` or exits, only its own handles close. It can call `worker` of an inherited `SyncReplicas`, but
        not `run`.

    Memory:
        * Gradients that arrive at the same moment can exceed `max_bytes` by one for each connection. To limit the
          applies through the server's own handles, give those a `max_bytes` of their own.
        * A small gradient counts twice, in shared memory and as its copy; of a large one only the ids are copied. A
          worker keeps one or two free blocks of shared memory until they are needed elsewhere.
        * Shared memory of 16 MiB or more, for a gradient or a result, is refused if it exceeds what the machine, the
          process's cgroup or one of its ancestors has left (cgroups v1 and v2). The page cache counts as free, swap
          does not. A `shared_table` takes memory only as its pages are first written, so it is refused only above the
          limit itself.
        * If shared memory or a process's file descriptors run out, the call raises `ResourceExhaustedError`; nothing
          has changed, and a detached round is kept. If the server's descriptors run out, a call that needs another
          connection raises `UnavailableError` after 30 s; others go on.

    Delivery:
        A taker acknowledges a round, and owns it once it has read the server's answer; a coroutine, once it has sent
        the acknowledgement. If the taker hangs after that, the round counts as delivered after 30 s. If Ctrl-C comes
        right after the acknowledgement, the taker retracts it, and the next take gets the round. But a signal handler
        that works for more than 0.1 s before it raises loses the round.

    Saves:
        Of the 2 to 3 saves that a take costs, only the first contains the gradients taken. With ``checkpoint_every=0``,
        gradients and changes of steps and workers are appended to a journal, so the bytes written grow with the bytes
        offered; gradients that come at once share one record. The whole round is then written only for a take,
        `discard` or `load_state_dict`, after a restart or a failed save, when unsaved gradients had to be merged, and
        when the journal exceeds twice the round and its snapshot by 32 MiB.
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
        if checkpoint is not None and not (isinstance(checkpoint, (str, os.PathLike)) and os.fspath(checkpoint)):
            raise InvalidArgumentError(f"checkpoint: expected the path of a folder, or None; got {checkpoint!r}")
        if type(checkpoint_every) not in (int, float) or not 0 <= checkpoint_every <= threading.TIMEOUT_MAX:
            raise InvalidArgumentError(f"checkpoint_every: expected seconds, 0 or more; got {checkpoint_every!r}")
        self._service = Service(address, authkey, max_bytes, checkpoint, checkpoint_every)

    @property
    def address(self) -> str:
        """The absolute path of the socket, which clients pass as `target`."""
        return self._service.address

    @overload
    def accumulator(
        self,
        dtype: Any,
        shape: Any = None,
        shared_name: str | None = None,
        *,
        dense: Literal[False] = ...,
        **options: Unpack[AccumulatorOptions],
    ) -> SparseConditionalAccumulator: ...
    @overload
    def accumulator(
        self,
        dtype: Any,
        shape: Any = None,
        shared_name: str | None = None,
        *,
        dense: Literal[True],
        **options: Unpack[AccumulatorOptions],
    ) -> ConditionalAccumulator: ...
    @overload
    def accumulator(
        self,
        dtype: Any,
        shape: Any = None,
        shared_name: str | None = None,
        *,
        dense: bool,
        **options: Unpack[AccumulatorOptions],
    ) -> SparseConditionalAccumulator | ConditionalAccumulator: ...
    def accumulator(
        self,
        dtype: Any,
        shape: Any = None,
        shared_name: str | None = None,
        *,
        dense: bool = False,
        **options: Unpack[AccumulatorOptions],
    ) -> SparseConditionalAccumulator | ConditionalAccumulator:
        """Return an accumulator on a round of this server, for this process. Its calls do not use the socket.

        It attaches over the socket where it is unpickled, and in a forked child.

        Args:
            dtype: as for the class, like all arguments below.
            shape: shape of the table, or of the whole gradient.
            shared_name: None creates a unique name.
            dense: return a `ConditionalAccumulator`.
            options: options of the class.

        Returns:
            A `SparseConditionalAccumulator`, or with `dense` a `ConditionalAccumulator`.

        Raises:
            InvalidArgumentError: the class refuses an argument, or the round with that name has another spec.
            ClosedError: the server is closed.
        """
        kind = ConditionalAccumulator if dense else SparseConditionalAccumulator
        return kind(dtype, shape, shared_name, target=self, **options)

    def group(
        self, members: Mapping[str, AbstractSpec], shared_name: str | None = None, **options: Unpack[GroupOptions]
    ) -> AccumulatorGroup:
        """Return a group on a round of this server, as `accumulator` does. Arguments are those of the class."""
        return AccumulatorGroup(members, shared_name, target=self, **options)

    def close(self) -> int:
        """Close all rounds and connections, and remove the socket. Closing twice does nothing.

        Waiting takes, in this and other processes, end with `CancelledError`, and later calls with `ClosedError`.
        Rounds kept in a checkpoint folder are saved. In a forked child it does nothing: the server is the parent's.

        Returns:
            The number of accepted gradients of other rounds discarded because no take had delivered them.

        Raises:
            GradQuorumError: a round could not be saved, and its file is unchanged. Everything is closed nevertheless.
        """
        return self._service.close()

    def _open(self, spec: RoundSpec | None, shared_name: str) -> AbstractTarget:
        """Open a round for this process, bypassing the socket unless this is a forked child."""
        if self._service.is_foreign:
            return open_remote(self.address, shared_name, spec, create=True)
        return self._service.open(spec, shared_name)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a server lives in its process and cannot be pickled or copied; send its address")

    def __repr__(self) -> str:
        if self._service.is_foreign:
            return f"<Server at {self.address}: of the parent process>"
        state = "closed" if self._service.closing else f"{len(self._service.rounds.all())} rounds"
        return f"<Server at {self.address}: {state}>"
