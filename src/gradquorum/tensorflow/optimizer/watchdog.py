"""A thread that logs why a training step of `SyncReplicasOptimizer` is blocked.

A step blocks on the token queue, inside a call of its session. The watchdog finds such calls in one of two ways, and
neither adds an operation to the graph:

* The optimizer's hook makes its session record each call.
* In a program without the hook, the watchdog samples the stacks of all threads, as a profiler does. Those programs
  need it most, because the most common reason for a blocked step is that the user forgot the hook.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import logging
import sys
import threading
import time
import weakref
from collections.abc import Callable, Hashable, Iterator, Mapping
from types import FrameType
from typing import Any, NamedTuple

import tensorflow as tf

from gradquorum.core.system.threads import Daemon, SignalSafeEvent
from gradquorum.tensorflow import _compat
from gradquorum.tensorflow.optimizer.replica import AbstractReplica
from gradquorum.tensorflow.optimizer.update import ancestors

SAMPLE_SECONDS = 1.0
REPORT_SECONDS = 45.0
"""A blocked step is logged at this interval."""
QUERY_OPTIONS = tf.compat.v1.RunOptions(timeout_in_ms=5_000)
"""The options for the `Session.run` calls that a diagnosis makes."""
_EXIT_SECONDS = 2.0
"""The longest wait for a diagnosis when the interpreter exits."""
_NO_ANSWER = "The server that holds the global step does not answer."

# The keys of two collections, which are lists stored on a graph. The keys are not strings, so that the collections stay
# out of exported graphs.
_STEPS = ("gradquorum/steps",)  # Holds a (training step, replica) pair for each call of `watch`.
_FETCHES = ("gradquorum/fetches",)  # Holds one dict, the cache of `replicas_of`.
_logger = logging.getLogger("gradquorum")


class _Call(NamedTuple):
    """A running call of one of `_compat.SESSION_CALLS`. Its fetches and targets are handles of TensorFlow's C API."""

    session: tf.compat.v1.Session
    fetches: list[Any]
    targets: list[Any]

    @classmethod
    def of(cls, arguments: Mapping[str, Any]) -> _Call:
        return cls(arguments["self"], arguments.get("fetch_list", []), arguments.get("target_list", []))

    def operations(self) -> list[tf.Operation]:
        """Return the operations that the call asks for."""
        handles = [*(fetch.oper for fetch in self.fetches), *self.targets]
        return [_compat.operation_of_handle(self.session.graph, handle) for handle in handles]


class _BlockedRun:
    """The reports about one call. The call counts as blocked once the watchdog has seen it twice.

    A diagnosis queries TensorFlow's servers. If a server hangs, the query can block despite the timeout in
    `QUERY_OPTIONS`. So each diagnosis runs in its own thread.
    """

    def __init__(self) -> None:
        self._query: Daemon | None = None
        self._start = self._last_report = time.monotonic()
        self._urgent_reasons: set[str] = set()
        """The reasons that a diagnosis marked as urgent. Each is logged immediately the first time that it occurs."""

    def check(self, call: _Call) -> None:
        """Start a diagnosis of the call's training steps, unless the previous diagnosis is still running."""
        replicas = replicas_of(call.session.graph, call.operations())
        if not replicas:
            return
        is_due = time.monotonic() - self._last_report >= REPORT_SECONDS
        if is_due:
            self._last_report = time.monotonic()
        if self._query is None or not self._query.is_alive():
            self._query = Daemon(lambda: self._diagnose(replicas, call.session, is_due), "diagnosis")
            self._query.start()
        elif is_due:
            self._log(_NO_ANSWER)

    def _diagnose(self, replicas: set[AbstractReplica], session: tf.compat.v1.Session, is_due: bool) -> None:
        for replica in replicas:
            try:
                if replica.release(session):
                    continue
                reason, is_urgent = replica.diagnose(session, time.monotonic() - self._start)
            except (tf.errors.DeadlineExceededError, tf.errors.UnavailableError):
                reason, is_urgent = _NO_ANSWER, False
            except (tf.errors.OpError, RuntimeError):  # The session is closed or broken, so the step fails, too.
                return
            if is_due or (is_urgent and reason not in self._urgent_reasons):
                self._log(reason)
            if is_urgent:
                self._urgent_reasons.add(reason)

    def _log(self, reason: str) -> None:
        seconds = time.monotonic() - self._start
        _logger.warning("SyncReplicasOptimizer: a step has waited for %.0f s. %s", seconds, reason)


class _Watchdog:
    """Owns the thread. There is one instance per process."""

    def __init__(self) -> None:
        self.graphs_without_hook: weakref.WeakSet[tf.Graph] = weakref.WeakSet()
        self.sessions_with_hook: set[weakref.ref[tf.compat.v1.Session]] = set()
        """Unlike a `WeakSet`, this can be copied while another thread adds to it."""
        self.recorded_calls: dict[Hashable, _Call] = {}
        self._thread: Daemon | None = None
        self._stopped = SignalSafeEvent()
        self._runs: dict[Hashable, _BlockedRun] = {}

    def start(self) -> None:
        if self._thread is None or not self._thread.is_alive():  # A forked child has lost the thread.
            self.recorded_calls.clear()
            self._thread = Daemon(self._sample_until_stopped, "watchdog")
            self._thread.start()

    def stop(self) -> None:
        """Stop the threads. A thread that returns from TensorFlow during interpreter exit would crash the process."""
        self._stopped.set()
        if self._thread is not None:
            self._thread.join()
        for thread in threading.enumerate():
            if thread.name == "gradquorum-diagnosis":
                thread.join(_EXIT_SECONDS)

    def _sample_until_stopped(self) -> None:
        while not self._stopped.wait(SAMPLE_SECONDS):
            self._sample()

    def _sample(self) -> None:
        calls = self.recorded_calls.copy()
        if self.graphs_without_hook and not self._is_hook_in_use():
            calls = _session_runs()
        earlier = self._runs
        self._runs = {key: earlier.get(key) or _BlockedRun() for key in calls}
        for key in calls.keys() & earlier.keys():
            try:
                earlier[key].check(calls[key])
            except Exception:
                _logger.exception("SyncReplicasOptimizer: could not determine why Session.run is blocked")

    def _is_hook_in_use(self) -> bool:
        sessions = [reference() for reference in self.sessions_with_hook.copy()]
        return any(session is not None and not _compat.is_closed(session) for session in sessions)


_watchdog = _Watchdog()
atexit.register(_watchdog.stop)


def watch(step: tf.Tensor, replica: AbstractReplica) -> None:
    """Log the replica's diagnosis whenever a run of this step stays blocked."""
    if not _compat.WATCHDOG.check():
        return
    step.graph.add_to_collection(_STEPS, (step.op, replica))
    if not step.graph.get_collection(_FETCHES):
        step.graph.add_to_collection(_FETCHES, {})
    _watchdog.graphs_without_hook.add(step.graph)
    _watchdog.start()


def expect_hook(graph: tf.Graph) -> None:
    """Stop sampling for a graph, because a hook will pass its sessions to `record_calls`."""
    _watchdog.graphs_without_hook.discard(graph)


def record_calls(session: tf.compat.v1.Session) -> None:
    """Make a session tell the watchdog when each of its calls begins and ends.

    A hook's `before_run` and `after_run` would not do. They miss the end of a run that raises, and all runs of the raw
    session, which `run_step_fn` and other hooks use.
    """
    if not _compat.WATCHDOG.is_available:
        return
    if not isinstance(session, tf.compat.v1.Session | tf.compat.v1.InteractiveSession):  # It may be a debugger's proxy.
        _watchdog.graphs_without_hook.add(session.graph)
        return
    reference = weakref.ref(session, _watchdog.sessions_with_hook.discard)
    _watchdog.sessions_with_hook.add(reference)
    for name in _compat.SESSION_CALLS:
        setattr(session, name, _recording(reference, name))


def _recording(reference: weakref.ref[tf.compat.v1.Session], name: str) -> Callable[..., object]:
    """Wrap a method of one session. A strong reference would be a cycle, and delay the session's deletion."""
    parameters = _compat.SESSION_CALLS[name].co_varnames

    def record(*args: object, **kwargs: object) -> object:
        session = reference()
        key = object()
        try:
            _watchdog.recorded_calls[key] = _Call.of(dict(zip(parameters, (session, *args), strict=False), **kwargs))
            return getattr(type(session), name)(session, *args, **kwargs)
        finally:
            _watchdog.recorded_calls.pop(key, None)

    return record


@contextlib.contextmanager
def _paused_garbage_collection() -> Iterator[None]:
    """Make it safe to read the frames of other threads.

    Reading a frame allocates objects, and in Python 3.11 any allocation can run the garbage collector. If a finalizer
    then releases the GIL, the other thread may return from the frame that is being read, and the interpreter crashes.
    """
    must_pause = sys.version_info < (3, 12) and gc.isenabled()
    if must_pause:
        gc.disable()
    try:
        yield
    finally:
        if must_pause:
            gc.enable()


def _session_runs() -> dict[Hashable, _Call]:
    """Return the calls that are under way in any thread, by their frames."""
    calls: dict[Hashable, _Call] = {}
    with _paused_garbage_collection():
        for innermost in sys._current_frames().values():  # noqa: SLF001, TID251  # Python documents this function.
            frame: FrameType | None = innermost
            while frame is not None and frame.f_code not in _compat.SESSION_CALLS.values():
                frame = frame.f_back
            if frame is not None:
                calls[frame] = _Call.of(frame.f_locals)
    return calls


def replicas_of(graph: tf.Graph, fetches: list[tf.Operation]) -> set[AbstractReplica]:
    """Return the replicas whose training steps must run to compute `fetches`. The result is cached per fetch."""
    steps = graph.get_collection(_STEPS)
    if not steps:
        return set()
    cache = graph.get_collection(_FETCHES)[0]
    replicas = set()
    for op in fetches:
        if op not in cache:
            needed = set(ancestors([op]))
            cache[op] = [replica for step, replica in steps if step in needed]
        replicas.update(cache[op])
    return replicas
