"""The registry of the accumulators that a `gradquorum.Server` hosts for other processes, its clients."""

from __future__ import annotations

import contextlib
import functools
import logging
import operator
import weakref
from collections.abc import Callable
from queue import Empty, SimpleQueue

from gradquorum.core.accumulator.compaction import Compactor
from gradquorum.core.accumulator.core import AccumulatorCore
from gradquorum.core.accumulator.reducers import make_reducers
from gradquorum.core.checkpoint.header import check_worker_can_be_saved
from gradquorum.core.errors import ClosedError, GradQuorumError, NoSuchNameError
from gradquorum.core.inputs.specs import AccumulatorSpec, SparseSpec
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.records import Finish
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.background import background
from gradquorum.core.system.cores import num_cores
from gradquorum.core.system.locks import new_rlock
from gradquorum.core.values.text import from_worker
from gradquorum.targets.interface import PRIVATE
from gradquorum.targets.leases import LeaseTable
from gradquorum.targets.local import LocalClient
from gradquorum.targets.server.protocol.reentrancy import is_inside, log_discarded
from gradquorum.targets.server.service.checkpoints import AccumulatorFile, Checkpoints
from gradquorum.targets.server.service.journal import JournalCompactor
from gradquorum.targets.status import SaveLog, Status

_DISCARDED = "%d gradients were discarded: the last handle on the accumulator %s was dropped without close()"
_NEVER_TAKEN = (
    "%d gradients were discarded: the last handle on the accumulator %r was closed before any take. If a chief is to "
    "take them, open the accumulator there first"
)

_logger = logging.getLogger("gradquorum")


class HostedAccumulator:
    """An accumulator that the server hosts.

    Guarded by the lock of `AccumulatorRegistry`: ``handles``, ``creator``, ``has_lost_client``, ``closed`` and
    ``leases``.
    """

    def __init__(self, shared_name: str, spec: AccumulatorSpec, file: AccumulatorFile | None = None) -> None:
        self.shared_name = shared_name
        self.spec = spec
        self.file = file
        """The checkpoint file, if any. With a file, the accumulator outlives its handles and the server."""
        cores = num_cores()
        reducers = make_reducers(spec, num_threads=max(cores // 2, 1))  # Leave the other cores to the workers.
        if file is None:
            # A compactor saves memory by summing gradients before the quorum is reached. With `merges_late`, it lets
            # more gradients pile up before each sum.
            self._compactor = Compactor(spec, reducers, merges_late=True)
        else:
            self._compactor = JournalCompactor(spec, reducers, file.num_mergeable)
        self.core = AccumulatorCore(spec, compactor=self._compactor)
        self.state = self.core.state
        self.members = tuple(spec.members.values())
        self.names = tuple(spec.members)
        options = spec.options
        is_sparse = all(isinstance(member, SparseSpec) for member in self.members)
        self.is_plain = is_sparse and options.on_full != "block"
        """Whether `apply_grad` may use the fast path of `AccumulatorCore`, which never blocks."""
        self.needs_worker = options.needs_worker
        self.weight_dtypes = tuple(dtype for dtype in spec.weight_dtypes() if dtype is not None)
        own_handle = self.state.open()
        assert own_handle is not None
        self.own_handle = own_handle
        """The server's own handle, which keeps the accumulator open when clients die."""
        self.handles: set[Handle] = set()
        """The open handles of live clients."""
        self.creator: Handle | None = None
        """The handle whose `open` created the accumulator."""
        self.has_lost_client = False
        """Whether a client process has died while it had a handle."""
        self.closed = False
        self.saves = SaveLog(shared_name)
        self.leases = LeaseTable()
        """Which client processes are running each worker."""

        if file is not None and file.exists:
            file.restore(self.core, own_handle)
            self._merge_journaled(file)

    def _merge_journaled(self, file: AccumulatorFile) -> None:
        """Sum the gradients that have been saved, to free memory.

        The journal records gradients one by one and cannot record a sum. So a gradient must be saved before it is
        summed.
        """
        if file.has_journal:
            self._compactor.compact_if_large(self.state)

    def read_worker(self, encoded: bytes) -> Worker:
        """Decode a worker's name. If the accumulator has a checkpoint file, reject a name that cannot be saved."""
        worker = from_worker(encoded)
        if self.file is not None:
            check_worker_can_be_saved(worker)
        return worker

    def save(self) -> bool:
        """Save the accumulator if it has changed. Return False if it has no checkpoint file.

        Raises:
            GradQuorumError: the save failed. The failure has been counted and logged.
        """
        if self.file is None:
            return False
        try:
            self.file.save(self.core, self.own_handle)
        except ClosedError:
            raise
        except GradQuorumError as error:
            self.saves.failed(error)
            raise
        except Exception as error:  # Any error is recoverable, because saving does not change the accumulator.
            failure = GradQuorumError(f"the accumulator {self.shared_name!r} could not be saved: {error}")
            self.saves.failed(failure)
            raise failure from error
        self.saves.succeeded()
        self._merge_journaled(self.file)
        return True

    def save_last(self) -> bool:
        """Save as `save` does, at shutdown. Also try to combine the checkpoint and its journal in one file."""
        is_saved = self.save()
        if self.file is not None:
            try:
                self.file.fold_journal(self.core, self.own_handle)
            except (GradQuorumError, OSError, MemoryError) as error:
                _logger.warning("the accumulator %r is saved, but keeps its journal: %s", self.shared_name, error)
        return is_saved

    def try_to_save(self) -> bool:
        """Save as `save` does, but return False on failure."""
        try:
            return self.save()
        except GradQuorumError:  # This includes ClosedError, after which nothing is left to save.
            return False


def _remove_idle(holders: set[AccumulatorState]) -> None:
    """Remove the accumulators that hold no gradients. Other threads may add to the set meanwhile."""
    for state in list(holders):
        if not state.held_bytes:
            holders.discard(state)
            if state.held_bytes:  # A gradient arrived just before the removal.
                holders.add(state)


class AccumulatorRegistry:
    """All accumulators of a server. Guarded by ``_lock``: everything that changes after `__init__`."""

    def __init__(self, checkpoints: Checkpoints | None = None, *, has_budget: bool = False) -> None:
        self._checkpoints = checkpoints
        self._holders: set[AccumulatorState] | None = set() if has_budget else None
        """The accumulators that may hold gradients, so that a memory budget need not visit the idle ones."""
        self.direct: dict[HostedAccumulator, Callable[[], bool]] = {}
        """The accumulators that this process has opened without the socket. Its threads can be inside only these.

        Each value tests whether the calling thread holds that accumulator's lock. It is a C function, because every
        request from this process to its own server calls all of them.
        """
        self._lock = new_rlock()
        self._accumulators: dict[str, HostedAccumulator] = {}
        self._unrestored: dict[str, tuple[AccumulatorFile, str]] = {}
        """The accumulators whose checkpoint could not be loaded, with the reason."""
        self._closed = False
        self.dropped: SimpleQueue[tuple[HostedAccumulator, Handle]] = SimpleQueue()
        """Handles that were garbage-collected. `SimpleQueue.put` is reentrant, so finalizers can call it."""

    def open(
        self, shared_name: str, spec: AccumulatorSpec | None, *, create: bool = True
    ) -> tuple[HostedAccumulator, Handle]:
        """Return a new handle on the named accumulator. Create the accumulator if it is missing and `create` is set.

        Raises:
            InvalidArgumentError: the accumulator has a different spec, or it does not exist and `spec` is None.
            GradQuorumError: its checkpoint cannot be read.
            ClosedError: the server has been closed, or the accumulator does not exist and `create` is False.
        """
        with self._lock:
            self._close_dropped()
            if self._closed:
                raise ClosedError("the server has been closed")
            hosted = self._accumulators.get(shared_name)
            # If Ctrl-C interrupted an earlier `close`, a closed accumulator may still be registered. Replace it.
            is_new = hosted is None or hosted.own_handle.closed
            if hosted is None or is_new:
                hosted = self._accumulators[shared_name] = self._new(shared_name, spec, create)
                self._unrestored.pop(shared_name, None)
            elif spec is not None:
                hosted.spec.check_same(shared_name, spec)
            handle = hosted.state.open()
            assert handle is not None
            if is_new:
                hosted.creator = handle
            hosted.handles.add(handle)
            return hosted, handle

    def _new(self, shared_name: str, spec: AccumulatorSpec | None, create: bool) -> HostedAccumulator:
        """Create an accumulator. If `restore_all` failed to load its checkpoint, try to load the checkpoint again."""
        file = None if self._checkpoints is None else self._checkpoints.file_of(shared_name)
        is_kept = file is not None and file.exists
        if spec is None:
            if file is None or not is_kept:
                raise NoSuchNameError(
                    f"shared_name {shared_name!r}: this server has no open accumulator with that name. Create it first "
                    "and keep it open, because an accumulator is removed when its last handle is closed"
                )
            spec = file.spec()
        if not create and not is_kept:
            raise ClosedError(
                f"the accumulator {shared_name!r} has been closed, or never existed on this server; create a new "
                "accumulator or group of that name to continue"
            )
        return self._hosted(shared_name, spec, file)

    def _hosted(self, shared_name: str, spec: AccumulatorSpec, file: AccumulatorFile | None) -> HostedAccumulator:
        hosted = HostedAccumulator(shared_name, spec, file)
        hosted.state.hosting.holders = self._holders
        if self._holders is not None and hosted.state.held_bytes:  # Its checkpoint had gradients.
            self._holders.add(hosted.state)
        return hosted

    def restore_all(self) -> None:
        """Load all checkpoints. An unusable file is logged, and retried when a client opens its accumulator."""
        if self._checkpoints is None:
            return
        with self._lock:
            for shared_name, file in self._checkpoints.kept():
                try:
                    self._accumulators[shared_name] = self._hosted(shared_name, file.spec(), file)
                except GradQuorumError as error:
                    _logger.error("the accumulator %r is not restored: %s", shared_name, error)
                    self._unrestored[shared_name] = file, str(error)

    def status(self) -> Status:
        """Return the status of all accumulators. A failed restore is listed until it succeeds or its file is gone."""
        with self._lock:  # This also makes `is_entered` true while the calling thread is inside the accumulators.
            found = {hosted.shared_name: hosted.saves.status_of(hosted.state) for hosted in self.all()}
            unrestored = self._unrestored.copy()
        return Status(
            found,
            {name: f"it could not be restored: {why}" for name, (file, why) in unrestored.items() if file.exists},
        )

    def close(self, hosted: HostedAccumulator, handle: Handle, *, for_all: bool = False) -> int:
        """Close a handle or, with `for_all`, all handles. Return the number of discarded gradients.

        Closing the last handle also closes the accumulator, unless the accumulator has a checkpoint file.
        """
        # With `for_all`, delete the checkpoint file, unless the server is shutting down. A shutdown cancels
        # `take_grad` calls, and a client may react by calling `close`. That call must not destroy the saved state.
        file = hosted.file if for_all and not self._closed and handle in hosted.handles else None
        if file is not None:
            file.remove()  # Do not hold the lock: this may wait for a long save, which must not block other calls.
        with self._lock:
            self._close_dropped()
            if file is not None and not hosted.closed:
                # The file is gone, so the accumulator must be closed. `_close` would skip that if another thread has
                # closed this handle meanwhile, so add the handle back.
                hosted.handles.add(handle)
            count = self._close(hosted, handle, for_all=for_all)
        # A `with` block ignores the count. Leftovers are normal after a take, and no chief can attach without a name.
        is_awaited = not for_all and not hosted.shared_name.startswith(PRIVATE)
        if count and is_awaited and not hosted.state.view().num_taken_ever:
            background.jobs.put(functools.partial(_logger.warning, _NEVER_TAKEN, count, hosted.shared_name))
        return count

    def _close(self, hosted: HostedAccumulator, handle: Handle, *, for_all: bool = False) -> int:
        if hosted.closed or handle not in hosted.handles:
            return 0
        count = hosted.state.close(handle, for_all=for_all)
        if for_all or (hosted.handles == {handle} and hosted.file is None):
            count += hosted.state.close(hosted.own_handle, for_all=for_all)
            hosted.closed = True
            self.direct.pop(hosted, None)
            if self._accumulators.get(hosted.shared_name) is hosted:
                del self._accumulators[hosted.shared_name]
        hosted.handles.discard(handle)  # Do this last, so that the next close can finish an interrupted one.
        return count

    def _close_dropped(self) -> None:
        with contextlib.suppress(Empty):
            while True:
                self._release(*self.dropped.get_nowait())

    def release(self, hosted: HostedAccumulator, handle: Handle) -> None:
        """Close a handle that was garbage-collected or whose process exited, and log any discarded gradients."""
        with self._lock:
            self._close_dropped()
            self._release(hosted, handle)

    def _release(self, hosted: HostedAccumulator, handle: Handle) -> None:
        if hosted.has_lost_client and (hosted.state.num_in_flight or hosted.state.num_undelivered):
            # A client may have died before receiving its result. Keep the accumulator open for the next `take_grad`.
            self.close_for_dead_client(hosted, handle)
        elif count := self._close(hosted, handle):
            name = "without a name" if hosted.shared_name.startswith(PRIVATE) else repr(hosted.shared_name)
            log = functools.partial(_logger.warning, _DISCARDED, count, name)
            background.jobs.put(log)  # Log outside the lock.

    def close_for_dead_client(self, hosted: HostedAccumulator, handle: Handle) -> None:
        """Close the handle of a client that died.

        The accumulator stays open for later clients, unless its name is private and this was its last handle.
        """
        with self._lock:
            if hosted.handles == {handle} and hosted.shared_name.startswith(PRIVATE):
                self._close(hosted, handle)
                return
            hosted.has_lost_client = True
            hosted.state.close(handle)
            hosted.handles.discard(handle)

    def undo_open(self, hosted: HostedAccumulator, handle: Handle) -> None:
        """Roll back an `open` whose reply never reached the client. An accumulator that existed before is kept."""
        with self._lock:
            if hosted.creator is handle:
                self._close(hosted, handle)
            else:
                self.close_for_dead_client(hosted, handle)

    def lease(self, hosted: HostedAccumulator, worker: Worker, session: object) -> bool:
        """Record that `session`, a client process, is running a worker. Return whether another session also is."""
        with self._lock:
            return hosted.leases.acquire(worker, session)

    def end_lease(self, hosted: HostedAccumulator, worker: Worker, session: object, finish: Finish | None) -> None:
        """End a session's lease on a worker. After the last lease, the accumulator stops waiting for the worker."""
        with self._lock:
            if hosted.leases.release(worker, session):
                hosted.state.leave(worker, finish=finish)

    def all(self) -> list[HostedAccumulator]:
        """Return the accumulators, after closing the handles that were garbage-collected."""
        with self._lock:
            self._close_dropped()
            return list(self._accumulators.values())

    def holders(self) -> list[AccumulatorState]:
        """Return the states of the accumulators that hold gradients."""
        if self._holders is None:
            return [hosted.state for hosted in self.all() if hosted.state.held_bytes]
        with self._lock:
            self._close_dropped()
            _remove_idle(self._holders)
            return list(self._holders)

    @property
    def versions(self) -> dict[AccumulatorState, int]:
        """The version of each accumulator that holds gradients. It changes with the accumulator's contents."""
        return {state: state.version for state in self.holders()}

    @property
    def is_entered(self) -> bool:
        """Whether this thread is already in a call on the registry or an accumulator, as a signal handler may be."""
        return self._lock._is_owned() or any(map(operator.call, list(self.direct.values())))

    def close_all(self) -> None:
        """Close all handles and reject new ones. The accumulators keep their contents until `discard_all`."""
        with self._lock:
            self._closed = True
            for hosted in self._accumulators.values():
                hosted.closed = True
                hosted.state.close_others(hosted.own_handle)

    @property
    def num_in_flight(self) -> int:
        """The number of results that are assigned to a `take_grad` call but have not reached the caller yet."""
        return sum(hosted.state.num_in_flight for hosted in self.all())

    def discard_all(self) -> tuple[int, GradQuorumError | None]:
        """Save the accumulators that have a checkpoint file, and close all accumulators.

        Returns:
            The number of gradients discarded, and the first error of a save, if any.
        """
        count, error = 0, None
        for name, hosted in list(self._accumulators.items()):
            try:
                is_saved = hosted.save_last()
            except ClosedError:  # It was closed meanwhile, so nothing is left to save.
                is_saved = False
            except GradQuorumError as reason:
                is_saved, error = False, error or reason
            discarded = hosted.state.close(hosted.own_handle, for_all=True)
            count += 0 if is_saved else discarded
            self._accumulators.pop(name, None)  # Do this last, so that the next call can finish an interrupted one.
        return count, error


class HostedClient(LocalClient):
    """The client through which the server's own process uses one of the server's accumulators."""

    is_inheritable = True

    def __init__(
        self, registry: AccumulatorRegistry, shared_name: str, spec: AccumulatorSpec | None, address: str
    ) -> None:
        hosted, handle = registry.open(shared_name, spec)
        registry.direct[hosted] = hosted.state._lock._is_owned
        super().__init__(hosted.core, handle)
        self.address = address
        self.shared_name = shared_name
        self.spec = hosted.spec
        self._registry, self._hosted = registry, hosted
        weakref.finalize(self, registry.dropped.put, (hosted, handle)).atexit = False

    def close(self, for_all: bool) -> int:
        if self._is_foreign:  # This is a forked child, and the handle belongs to the parent.
            return 0
        close = functools.partial(self._registry.close, self._hosted, self._handle, for_all=for_all)
        if is_inside(self.address):
            # A finalizer or signal handler interrupted the server, so this thread may hold a lock that `close` needs.
            background.jobs.put(lambda: log_discarded(close()))
            return 0
        return close()
