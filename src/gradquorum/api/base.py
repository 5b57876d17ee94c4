"""Base class of accumulators and groups, and the pickling of their handles."""

from __future__ import annotations

import concurrent.futures
import itertools
import logging
import os
import sys
import time
import warnings
import weakref
from abc import ABC, abstractmethod
from collections.abc import Generator, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar, cast

from msgspec.structs import replace
from numpy.typing import NDArray

from gradquorum.api.receiver import AbstractReceiver
from gradquorum.core.errors import (
    CancelledError,
    ClosedError,
    DeadlineExceededError,
    InvalidArgumentError,
    StaleGradientWarning,
    UnavailableError,
    level_of_caller,
)
from gradquorum.core.host import control
from gradquorum.core.inputs.arguments import (
    check_count,
    check_flag,
    check_sequence,
    check_timeout,
    check_weight,
    check_worker,
)
from gradquorum.core.inputs.arrays import MAX_INT64, as_integer, in_native_order
from gradquorum.core.inputs.lending import can_lend, can_lend_all
from gradquorum.core.inputs.specs import REDUCTIONS, EngineName, Options, RoundSpec
from gradquorum.core.inputs.validation import CheckedGradient, without_weighted
from gradquorum.core.rounds.activity import Recording
from gradquorum.core.rounds.arrivals import ArrivalReport
from gradquorum.core.rounds.records import ApplyOptions, Merged
from gradquorum.core.system.clock import Deadline
from gradquorum.core.system.forks import at_fork
from gradquorum.core.values.receipts import ApplyReceipt, ApplyStatus
from gradquorum.targets.factory import open_shared, open_target
from gradquorum.targets.futures import LongWait
from gradquorum.targets.inherited import InheritedTarget
from gradquorum.targets.interface import AbstractTarget

if TYPE_CHECKING:
    from gradquorum.core.rounds.stats import Stats

R = TypeVar("R")

_POLL_SECONDS = 0.01
"""Polling interval of `wait_for_workers`."""

_logger = logging.getLogger("gradquorum")

_inheritable: weakref.WeakValueDictionary[int, AbstractAccumulator[Any]] = weakref.WeakValueDictionary()
"""The handles on rounds of servers, by `id`."""


def _after_fork() -> None:
    for accumulator in list(_inheritable.values()):
        accumulator._target = InheritedTarget(accumulator._target, accumulator._spec)


at_fork(after_in_child=_after_fork)


class AbstractAccumulator(AbstractReceiver, ABC, Generic[R]):
    """A handle on a round whose takes return an `R`.

    Threads: all methods may be called from any number of threads. A handle on a server's round attaches again where it
    is unpickled, and in a forked child. One on a local round cannot be pickled, and raises `ClosedError` in a child.
    """

    _last_recording: Recording | None = None
    """Kept by `close_training`."""

    def __init__(self, spec: RoundSpec, shared_name: str | None, name: str, target: object) -> None:
        for what, value in (("name", name), ("shared_name", shared_name)):
            if not isinstance(value, str) and not (what == "shared_name" and value is None):
                raise InvalidArgumentError(f"{what}: expected a string, got {value!r}")
        if shared_name in REDUCTIONS:  # the third argument of a spec, but not of an accumulator
            raise InvalidArgumentError(
                f"shared_name: expected a name, got the reduction type {shared_name!r}; pass it as reduction_type=, "
                "for a group in each spec"
            )
        self._spec = spec
        self._name = name.rsplit("/", 1)[-1]
        self._target: AbstractTarget = open_target(spec, shared_name, target)
        if self._target.is_inheritable:
            _inheritable[id(self)] = self
        self._warned_stale = False
        self._newest_workers: weakref.WeakValueDictionary[int | str, Any] = weakref.WeakValueDictionary()
        """The newest worker handle of each name."""
        self._needs_worker = spec.options.needs_worker
        self._weight_dtypes = [dtype for dtype in spec.weight_dtypes() if dtype is not None]

    @classmethod
    def _attached(cls, spec: RoundSpec, shared_name: str | None, name: str, target: object) -> Self:
        """Return a handle for a validated spec, bypassing the subclass's constructor."""
        self = cls.__new__(cls)
        AbstractAccumulator.__init__(self, spec, shared_name, name, target)
        return self

    @property
    def name(self) -> str:
        """The last component of the name that was given to the constructor."""
        return self._name

    @property
    def engine(self) -> EngineName:
        """The engine that does the arithmetic: ``"native"`` or ``"reference"``."""
        return cast(EngineName, self._target.engine_name)

    @property
    def closed(self) -> bool:
        """Whether this handle is closed."""
        return self._target.closed

    # Contents of the round

    def num_accumulated(self, name: str | None = None) -> int:
        """Return the number of gradients in the open round.

        Args:
            name: ignored; for TensorFlow compatibility.

        Raises:
            ClosedError: this handle is closed.
        """
        return self._target.control(control.NumAccumulated())

    @property
    def num_undelivered(self) -> int:
        """The number of rounds whose take was interrupted. The next takes get them, one each."""
        return self._target.control(control.NumUndelivered())

    @property
    def num_deferred(self) -> int:
        """The number of late gradients that wait for the next round, with ``staleness=Defer()``."""
        return self._target.control(control.NumDeferred())

    def discard(self) -> int:
        """Drop the gradients of the open round and those deferred to the next; return how many there were.

        The step and the workers' sequence numbers stay.

        Raises:
            ClosedError: this handle is closed.
        """
        return self._target.control(control.Discard())

    # Steps

    @property
    def global_step(self) -> int:
        """The round's step. It is ahead of `published_step` while a taker updates the parameters."""
        return self._target.control(control.GlobalStep())

    def set_global_step(self, new_global_step: int, name: str | None = None) -> None:
        """Set the round's step. Accumulated gradients stay, and nothing is published.

        The step may be lowered, which logs a warning, as TensorFlow documents.

        Args:
            new_global_step: any int64.
            name: ignored; for TensorFlow compatibility.

        Raises:
            InvalidArgumentError: `new_global_step` is not an int64. Nothing has changed.
            ClosedError: this handle is closed.
        """
        step = as_integer("new_global_step", new_global_step)
        before = self._target.control(control.SetGlobalStep(step))
        if step < before:
            _logger.warning("%s: global_step was lowered from %d to %d", self._name, before, step)

    @property
    def published_step(self) -> int:
        """The step of the parameters that workers can read now, to be passed as `local_step`. 0 at first."""
        return self._target.control(control.PublishedStep())

    def publish(self, step: int | None = None) -> int:
        """Announce that the parameters of a step can be read, wake those waiting for them, and return the step.

        Args:
            step: None for the current one.

        Raises:
            InvalidArgumentError: `step` is not an int64. Nothing has changed.
            ClosedError: this handle is closed.
        """
        return self._target.control(control.Publish(None if step is None else as_integer("step", step)))

    def wait_published(self, step: int, *, timeout: float | None = None) -> int:
        """Wait until the published step is at least `step`, and return the published step.

        Args:
            step: the step to wait for.
            timeout: seconds, 0 or more; None for no limit.

        Raises:
            DeadlineExceededError: the step was not published in time.
            CancelledError: this handle was closed during the wait.
            ClosedError: this handle is closed.
        """
        return self._target.wait_published(as_integer("step", step), check_timeout(timeout))

    # Workers

    @property
    def num_workers(self) -> int:
        """The number of named workers that have joined and not left."""
        return self._target.control(control.NumWorkers())

    def wait_for_workers(self, num_workers: int, *, timeout: float | None = None) -> int:
        """Wait until there are that many named workers, and return how many there are.

        Call it before the first take if workers that start slowly could otherwise miss the whole training.

        Args:
            num_workers: 1 or more.
            timeout: seconds, 0 or more; None for no limit. After 60 seconds, and then every 10 minutes, it logs how
                many there are.

        Raises:
            DeadlineExceededError: they did not join in time.
            CancelledError: this handle was closed during the wait.
            ClosedError: this handle is closed.
        """
        need, deadline, wait = check_count("num_workers", num_workers), Deadline(check_timeout(timeout)), LongWait()
        self.num_accumulated()  # raises if this is closed
        while True:
            try:
                self.num_accumulated()
                have = self.num_workers
            except ClosedError:
                raise CancelledError("wait_for_workers: the accumulator was closed") from None
            if have >= need:
                return have
            words = f"have {have}, need {need}; those that have failed or left do not count"
            if deadline.passed:
                raise DeadlineExceededError(f"wait_for_workers: {words} (after {timeout} s)", have=have, need=need)
            if wait.is_due():
                _logger.warning("wait_for_workers has waited %.0f s: %s", wait.seconds, words)
            time.sleep(deadline.left(_POLL_SECONDS))

    def last_sequence(self, worker: int | str) -> int:
        """Return the highest sequence number of a worker that has been judged, or -1 if there is none.

        A restarted worker continues with the number after it.

        Raises:
            InvalidDTypeError: `worker` is neither an int nor a str.
            ClosedError: this handle is closed.
        """
        return self._target.control(control.LastSequence(check_worker(worker)))

    # Checkpoints

    def state_dict(self) -> dict[str, NDArray[Any]]:
        """Return a copy of all that the round holds at one moment, as arrays by name. Other calls may go on meanwhile.

        It contains the step, the published step, all gradients accumulated, deferred, or taken but not yet delivered
        (even if a take is about to return them), with counts and weights, the workers' sequence numbers, and which
        workers have joined and left; but no waiting calls or recorded arrivals. All arrays are plain NumPy, so a
        checkpoint of any format can hold them beside the parameters.

        Raises:
            InvalidArgumentError: a worker's name cannot be encoded in UTF-8.
            ResourceExhaustedError: there is no memory for the copies.
            ClosedError: this handle is closed.

        Example:
            >>> import gradquorum as gq
            >>> acc = gq.SparseConditionalAccumulator("float32")
            >>> _ = acc.apply_grad([2], [[1.0]])
            >>> restored = gq.SparseConditionalAccumulator("float32")
            >>> restored.load_state_dict(acc.state_dict())
            >>> restored.take_grad(1).values
            array([[1.]], dtype=float32)
        """
        return self._target.state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state from `state_dict`, so that the same takes return the same bits.

        The state may come from either engine. It replaces steps and sequence numbers, but no gradients, so the round
        must hold none. The workers that are there now stay. Waiting takes are served from the restored round, and
        waiting `wait_published` calls check the restored step.

        Args:
            state: what `state_dict` returned, for an accumulator or group with the same spec.

        Raises:
            InvalidArgumentError: `state` is not such a state or has another spec, or the round holds gradients: take or
                `discard` them first. Nothing has changed.
            ResourceExhaustedError: there is no memory for the copies. Nothing has changed.
            ClosedError: this handle is closed.
        """
        if isinstance(state, Mapping):
            state = {name: in_native_order(array) for name, array in state.items()}
        self._target.load_state(state)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write `state_dict` to a file, replacing an old one atomically, so that a crash leaves one of them whole.

        The format is safetensors, with a checksum. If `path` is a symbolic link, the file replaces it.

        Raises:
            InvalidArgumentError: `path` is not a path, or a worker's name cannot be encoded.
            OSError: the file could not be written. An existing file is unchanged.
            ClosedError: this handle is closed.
        """
        from gradquorum.core.checkpoint.files import write_checkpoint

        write_checkpoint(path, self.state_dict())

    def load(self, path: str | os.PathLike[str]) -> None:
        """Do the same as `load_state_dict`, with a file written by `save`.

        Raises:
            InvalidArgumentError: the file is damaged, not a regular file or not written by `save`; or as for
                `load_state_dict`. Nothing has changed.
            OSError: the file could not be read.
            ClosedError: this handle is closed.
        """
        from gradquorum.core.checkpoint.files import read_checkpoint

        self.load_state_dict(read_checkpoint(path))

    # Monitoring

    def stats(self) -> Stats:
        """Return the statistics of the round and of each named worker. Printed, they are a table, slowest worker first.

        They are always kept, count from when the round was made, and are in no checkpoint. `gradquorum.typing.Stats`
        explains the figures. After a `SyncReplicas` has closed its group, they are those of that moment.

        Raises:
            ClosedError: this handle has been closed otherwise.

        Example:
            >>> import gradquorum as gq
            >>> acc = gq.SparseConditionalAccumulator("float32")
            >>> acc.set_global_step(5)
            >>> _ = acc.apply_grad([2], [[1.0]], local_step=5, worker="fast")
            >>> _ = acc.apply_grad([2], [[1.0]], local_step=4, worker="slow")
            >>> stats = acc.stats()
            >>> stats.stale_share, stats.workers["slow"].accepted, stats.workers["slow"].stale
            (0.5, 0, 1)
        """
        from gradquorum.core.rounds.stats import summarize

        return summarize(self._recording())

    def _recording(self) -> Recording:
        return self._last_recording or self._target.control(control.GetRecording())

    def save_report(self, path: str | os.PathLike[str], *, title: str | None = None) -> None:
        """Write an HTML page with `stats`, a timeline of each worker in the last steps, and their time by phase.

        It needs no preparation: call it during or after a training. The page is one file without
        scripts, and loads nothing from the network.

        Args:
            path: of the file; an existing one is overwritten.
            title: of the page; None for the `name` of this object.

        Raises:
            InvalidArgumentError: `path` is not a path, or `title` is not a string.
            OSError: the file could not be written.
            ClosedError: as for `stats`. No file has changed.
        """
        from gradquorum.api.report.page import render
        from gradquorum.core.checkpoint.files import as_file_path

        where = as_file_path(path)
        if title is not None and not isinstance(title, str):
            raise InvalidArgumentError(f"title: expected a string or None, got {title!r}")
        page = render(self._recording(), self._name if title is None else title)
        with open(where, "w", encoding="utf-8") as file:
            file.write(page)

    # Choosing a quorum

    def observe_arrivals(self, num_rounds: int | None = 256) -> None:
        """Start a new record of when gradients arrive, for the last `num_rounds` rounds; None stops recording.

        Observe while each round waits for all workers: larger quorums than the one that is running look slower than
        they are. It costs well below a microsecond per gradient, and begins with the open round if that is empty, else
        with the next.

        Raises:
            InvalidArgumentError: `num_rounds` is neither None nor an integer of 1 or more.
            ClosedError: this handle is closed.
        """
        if num_rounds is not None:
            num_rounds = check_count("num_rounds", num_rounds, or_none=True)
        self._target.control(control.ObserveArrivals(num_rounds))

    def arrivals(self) -> ArrivalReport:
        """Return, for each quorum, how long the recorded rounds would have waited and how many gradients came too late.

        Print it for a table. `gradquorum.typing.ArrivalReport` explains the figures.

        Raises:
            ClosedError: this handle is closed.
        """
        return self._target.control(control.ReportArrivals())

    def suggest_num_required(self, *, gain: float = 1.0) -> int:
        """Return the quorum N that would have given the most progress per second: ``N ** gain / mean_wait(N)``.

        Observe while each round waits for all workers; otherwise it tends to return the quorum that is running.

        Args:
            gain: how much a round gains from more gradients; see `ArrivalReport.suggest_num_required`.

        Raises:
            InvalidArgumentError: nothing has been recorded (call `observe_arrivals` first), or `gain` is invalid.
            ClosedError: this handle is closed.
        """
        return self.arrivals().suggest_num_required(gain=gain)

    # Closing and pickling

    def close(self, for_all: bool = False) -> int:
        """Close this handle: its waiting calls end with `CancelledError`, and later calls with `ClosedError`.

        The round closes with its last handle. Closing a closed handle does nothing.

        Args:
            for_all: close all handles of the round.

        Returns:
            The number of accepted gradients discarded because no take had delivered them; 0 while other handles keep
            the round open.
        """
        return self._target.close(check_flag("for_all", for_all))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __reduce__(self) -> tuple[Any, ...]:
        address = self._target.address
        if address is None:
            raise TypeError(
                f"a local {type(self).__name__} lives in its process and cannot be pickled; to share it with other "
                "processes, make it with target=, the address of a gradquorum.Server"
            )
        key = spawning_key(address) if isinstance(address, str) else None
        return reattach, (type(self), self._spec, self._target.shared_name, self._name, address, key)

    def __repr__(self) -> str:
        try:
            state = f"step {self.global_step}, {self.num_accumulated()} accumulated"
        except ClosedError:
            state = "closed" if self.closed else "of another process"
        except UnavailableError:
            state = "its server is gone"
        return f"<{self._name} {self._spec.summary()}: {state}>"

    # Applies: subclasses and workers give them their public signatures

    def _apply(
        self,
        gradients: CheckedGradient,
        local_step: int | None,
        worker: int | str | None,
        sequence: int | None,
        weight: Any,
        copy: bool,
        timeout: float | None,
        *,
        warn_stale: bool = True,
    ) -> ApplyReceipt:
        options = self._check_options(local_step, worker, sequence, weight, copy, timeout)
        if options.weight == 0:
            gradients = without_weighted(self._spec.members.values(), gradients)
        if options.lend and not can_lend_all(gradients):
            options = replace(options, lend=False)
        receipt = self._target.apply(gradients, options)
        if receipt.status is ApplyStatus.STALE and local_step == 0 and warn_stale:
            self._warn_stale(receipt)
        return receipt

    def _apply_plain(
        self,
        indices: Any,
        values: Any,
        local_step: Any,
        worker: Any,
        sequence: Any,
        weight: Any,
        copy: bool,
        timeout: Any,
        warn_stale: bool = True,
    ) -> ApplyReceipt | None:
        """Fast path of apply. Returns None, without side effects, if the input needs full validation."""
        if local_step is not None and (type(local_step) is not int or not -MAX_INT64 <= local_step <= MAX_INT64):
            return None
        try:
            options = self._check_options(local_step, worker, sequence, weight, copy, timeout)
            if not options.weight:
                return None
            if copy is not True and not can_lend(values):
                options = replace(options, lend=False)
            receipt = self._target.apply_plain(indices, values, options)
        except InvalidArgumentError:
            return None  # full validation reports an invalid gradient before invalid options
        if local_step == 0 and warn_stale and receipt is not None and receipt.status is ApplyStatus.STALE:
            self._warn_stale(receipt)
        return receipt

    def _check_options(
        self, local_step: int | None, worker: Any, sequence: Any, weight: Any, copy: bool, timeout: Any
    ) -> ApplyOptions:
        if worker is not None:
            worker = check_worker(worker)
        elif self._needs_worker:
            raise InvalidArgumentError("worker: expected a name, as order='worker' or max_per_worker is set; got None")
        if sequence is not None:
            sequence = check_sequence(worker, sequence)
        if type(weight) is not float or weight != 1.0:
            weight = check_weight(weight, self._weight_dtypes)
        if timeout is not None:
            timeout = check_timeout(timeout)
        if copy is not True:
            copy = check_flag("copy", copy)
        return ApplyOptions(local_step, worker, sequence, weight, not copy, timeout)

    def _warn_stale(
        self,
        receipt: ApplyReceipt,
        gradient: str = "a gradient with local_step=0",
        advice: str = "If it was computed on the parameters of step 0, it has only come late. Otherwise give the step "
        "of its parameters (published_step), or local_step=None for the current step.",
    ) -> None:
        if self._warned_stale:
            return
        self._warned_stale = True
        warnings.warn(
            f"{gradient} was dropped as stale: the round is at step {receipt.step}. {advice} This is said once for "
            "each accumulator.",
            StaleGradientWarning,
            stacklevel=level_of_caller(),
        )

    # Takes: subclasses give them their public signatures

    @abstractmethod
    def _build(self, merged: Merged) -> R:
        """Convert a merged round to the result of a take."""

    def _check_take(self, num_required: Any, exact: bool) -> int:
        if type(num_required) is int and 1 <= num_required <= MAX_INT64 and exact is False:  # fast path
            return num_required
        number = as_integer("num_required", num_required)
        exact = check_flag("exact", exact)
        if number < 1:
            raise InvalidArgumentError(
                f"num_required must be positive, but was {number}; give the gradients to wait for, 1 or more"
            )
        if exact and self._spec.options.compact:
            raise InvalidArgumentError(
                "exact=True: expected an accumulator made with compact=False, got one made with compact=True: it may "
                "have merged gradients that such a take would have to leave; make it with compact=False"
            )
        return number

    def _take(self, num_required: Any, timeout: float | None, exact: bool) -> R:
        number = self._check_take(num_required, exact)
        return self._target.take(number, None if timeout is None else check_timeout(timeout), exact, self._build)

    def _take_with_step(self, num_required: int, timeout: float | None) -> tuple[R, int]:
        """Take a round, and return it with its step, which a dense result does not carry."""
        number = self._check_take(num_required, exact=False)
        return self._target.take(number, timeout, False, lambda merged: (self._build(merged), merged.step))

    async def _take_async(self, num_required: Any, timeout: float | None, exact: bool) -> R:
        number = self._check_take(num_required, exact)
        return await self._target.take_async(number, check_timeout(timeout), exact, self._build)

    def _submit_take(self, num_required: Any, timeout: float | None, exact: bool) -> concurrent.futures.Future[R]:
        number = self._check_take(num_required, exact)
        return self._target.submit_take(number, check_timeout(timeout), exact, self._build)

    def _rounds(self, num_required: Any, num_rounds: Any, timeout: float | None) -> Generator[R, None, None]:
        number = self._check_take(num_required, exact=False)
        rounds: Iterable[int] = itertools.count()
        if num_rounds is not None:
            rounds = range(check_count("num_rounds", num_rounds, or_none=True))
        return self._iterate(number, rounds, check_timeout(timeout))

    def _iterate(self, num_required: int, rounds: Iterable[int], timeout: float | None) -> Generator[R, None, None]:
        try:
            # The last taker may have stopped, or saved the round, before it published. Without this, the workers would
            # wait for that step for ever.
            step = self.global_step
            if self.published_step < step and not self.num_undelivered:
                self._target.control(control.Publish(step, only_raise=True))
            for _ in rounds:
                result, step = self._take_with_step(num_required, timeout)
                yield result
                del result  # keep no reference while waiting for the next round
                self._target.control(control.Publish(step + 1, only_raise=True))
        except CancelledError:
            return
        except ClosedError:
            if not self._target.closed:  # this is a forked child
                raise


def make_options(arguments: dict[str, Any]) -> Options:
    """Return the checked options among a constructor's arguments."""
    return Options(**{name: arguments[name] for name in Options._fields})


def reattach(
    kind: type[AbstractAccumulator[Any]],
    spec: RoundSpec,
    shared_name: str,
    name: str,
    address: str,
    authkey: bytes | None,
) -> AbstractAccumulator[Any]:
    """Unpickle a handle by attaching to its round.

    Raises:
        ClosedError: the round has been closed, or is not at this server any more.
        InvalidArgumentError: another round has its name by now.
        UnavailableError: there is no server.
    """
    if authkey is not None:
        from gradquorum.targets.process.protocol.address import know_key

        know_key(address, authkey)
    opened = open_shared(address, shared_name, spec, create=False)
    return kind._attached(spec, shared_name, name, opened)


def spawning_key(address: str) -> bytes | None:
    """Return the user's key for a server, but only while a handle is pickled for a child process being spawned.

    Other pickles never contain the key: they may be stored or sent anywhere.
    """
    context = sys.modules.get("multiprocessing.context")
    if context is None or context.get_spawning_popen() is None or address == "ray":
        return None
    from gradquorum.targets.process.protocol.address import known_key

    return known_key(address)
