"""A thread that logs why a training step of `SyncReplicasOptimizer` is blocked.

A step runs inside `Session.run(fetches)`, which computes the graph nodes in `fetches`. While the step waits for the
chief to update the model, it blocks on a queue inside that call. TensorFlow's queues have no timeout.

We cannot watch the step from the optimizer's session hook (its callbacks around each run), because the most common
reason for the wait is that the user forgot to install that hook. So the watchdog samples the stacks of all threads once
a second, as a profiler does. Sampling adds no operation to the graph or to a step.

A *replica* holds the graph operations that the optimizer built for one worker. The watchdog asks the replica for a
*diagnosis*, the likely reason for the wait.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import logging
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from types import FrameType

import tensorflow as tf

from gradquorum.core.system.threads import Daemon, SignalSafeEvent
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
_FETCHES = ("gradquorum/fetches",)  # Holds one dict, the cache of `_replicas_of`.
_logger = logging.getLogger("gradquorum")


class _BlockedRun:
    """A running call of `Session.run`. It counts as blocked once it appears in two consecutive stack samples.

    A diagnosis queries TensorFlow's servers. If a server hangs, the query can block despite the timeout in
    `QUERY_OPTIONS`. So each diagnosis runs in its own thread.
    """

    def __init__(self) -> None:
        self._query: Daemon | None = None
        self._start = self._last_report = time.monotonic()
        self._urgent_reasons: set[str] = set()
        """The reasons that a diagnosis marked as urgent. Each is logged immediately the first time that it occurs."""

    def check(self, frame: FrameType) -> None:
        """Start a diagnosis of the call's training steps, unless the previous diagnosis is still running."""
        with _paused_garbage_collection():
            arguments = frame.f_locals
        session = arguments["self"]
        replicas = _replicas_of(session.graph, arguments["fetches"])
        if not replicas:
            return
        is_due = time.monotonic() - self._last_report >= REPORT_SECONDS
        if is_due:
            self._last_report = time.monotonic()
        if self._query is None or not self._query.is_alive():
            self._query = Daemon(lambda: self._diagnose(replicas, session, is_due), "diagnosis")
            self._query.start()
        elif is_due:
            self._log(_NO_ANSWER)

    def _diagnose(self, replicas: set[AbstractReplica], session: tf.compat.v1.Session, is_due: bool) -> None:
        for replica in replicas:
            try:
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
    """Owns the sampling thread. There is one instance per process."""

    def __init__(self) -> None:
        self._thread: Daemon | None = None
        self._stopped = SignalSafeEvent()
        self._runs: dict[FrameType, _BlockedRun] = {}

    def start(self) -> None:
        if self._thread is None or not self._thread.is_alive():  # A forked child has lost the thread.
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
        earlier = self._runs
        self._runs = {frame: earlier.get(frame) or _BlockedRun() for frame in _session_runs()}
        for frame in self._runs.keys() & earlier.keys():
            try:
                earlier[frame].check(frame)
            except Exception:
                _logger.exception("SyncReplicasOptimizer: could not determine why Session.run is blocked")


_watchdog = _Watchdog()
atexit.register(_watchdog.stop)


def watch(step: tf.Tensor, replica: AbstractReplica) -> None:
    """Log the replica's diagnosis whenever a run of this step stays blocked."""
    step.graph.add_to_collection(_STEPS, (step.op, replica))
    if not step.graph.get_collection(_FETCHES):
        step.graph.add_to_collection(_FETCHES, {})
    _watchdog.start()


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


def _session_runs() -> list[FrameType]:
    """Return the frame of each call of `Session.run` that is under way."""
    run = tf.compat.v1.Session.run.__code__
    frames = []
    with _paused_garbage_collection():
        for innermost in sys._current_frames().values():  # noqa: SLF001  # Python documents this function.
            frame: FrameType | None = innermost
            while frame is not None and frame.f_code is not run:
                frame = frame.f_back
            if frame is not None:
                frames.append(frame)
    return frames


def _replicas_of(graph: tf.Graph, fetches: object) -> set[AbstractReplica]:
    """Return the replicas whose training steps must run to compute `fetches`. The result is cached per fetch."""
    steps = graph.get_collection(_STEPS)
    if not steps:
        return set()
    cache = graph.get_collection(_FETCHES)[0]
    replicas = set()
    for op in _fetched_operations(graph, fetches):
        if op not in cache:
            needed = set(ancestors([op]))
            cache[op] = [replica for step, replica in steps if step in needed]
        replicas.update(cache[op])
    return replicas


def _fetched_operations(graph: tf.Graph, fetches: object) -> Iterator[tf.Operation]:
    """Yield the operations in a nested structure of fetches."""
    if isinstance(fetches, Mapping):  # `tf.nest` sorts keys, but `MonitoredSession` uses unsortable hooks as keys.
        fetches = list(fetches.values())
    if isinstance(fetches, list | tuple):
        for fetch in fetches:
            yield from _fetched_operations(graph, fetch)
        return
    for fetch in tf.nest.flatten(fetches):
        with contextlib.suppress(TypeError):  # Skip composite tensors, which cannot be training steps.
            element = graph.as_graph_element(fetch)
            yield getattr(element, "op", element)
