"""Replicas and hooks for a `SyncReplicasOptimizer` whose replicas run as threads of one session."""

from __future__ import annotations

import contextlib
import threading
import uuid
from typing import NamedTuple

import tensorflow as tf

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.threads import Daemon
from gradquorum.tensorflow import _compat
from gradquorum.tensorflow.optimizer.ops import local_variable, only_if, read_step
from gradquorum.tensorflow.optimizer.replica import AbstractReplica, Diagnosis, Pairs, ReplicaSpec
from gradquorum.tensorflow.optimizer.watchdog import QUERY_OPTIONS
from gradquorum.tensorflow.session.ended_threads import StepThreads
from gradquorum.tensorflow.session.protocol import open_round, rounds_of_variables

_ONE_SESSION = (
    "with variables on local devices, the replicas must be threads that share one local session; otherwise place the "
    "variables on a job of your cluster with replica_device_setter or tf.device, or set the optimizer's target='graph'"
)
_POLL_SECONDS = 0.05
_ADVICE_SECONDS = 5.0
"""The first step that waits this long logs the advice at once. Later ones do not, since a replica may just be slow."""


class _Step(NamedTuple):
    """What it takes to move a training step to another round."""

    pairs: Pairs
    start: tf.Operation
    """Has the control dependencies under which the program built the step."""
    result: tf.Operation
    """Has one input, the result of `SessionRound.replica_step`."""


class SessionReplica(AbstractReplica):
    """A replica whose graph runs in this process."""

    def __init__(self, spec: ReplicaSpec) -> None:
        self._spec = spec
        self._steps: list[_Step] = []
        self.threads: StepThreads | None = None
        """Only a replica with the chief's hook has this."""
        self._has_advised = False
        with spec.own_scope():  # Ignore the caller's device and control dependencies.
            self._round = open_round(spec)
            self._round.replicas.append(self)
            self.tokens = self._round.tokens
            self._local_round = local_variable("local_round", 0, tf.int64)
            """The number of the round for which this replica computes gradients."""
            with tf.compat.v1.name_scope(spec.caller_scope):
                self.local_step = local_variable("sync_rep_local_step", 0, spec.global_step.dtype.base_dtype)
            # The `Session.run` call that initializes `local_step` may also be initializing the global step. Reading an
            # uninitialized variable raises, so copy the global step only if it already has a value.
            with tf.control_dependencies([self.local_step.initializer]):
                has_step = tf.compat.v1.is_variable_initialized(spec.global_step)
            first_step = only_if(has_step, lambda: self.local_step.assign(read_step(spec.global_step)))
            self.initializer = tf.group(self._local_round.initializer, first_step)
            self.chief_initializer = tf.group(self.initializer, self._round.initializer)
            is_full = self._round.wait_for_quorum()
            with tf.control_dependencies([is_full]):
                means = self._round.take()
        with tf.compat.v1.name_scope(""):  # As in TensorFlow, an export of the caller's scope leaves out the update.
            update = spec.build_update(means, is_full)
            with spec.own_scope():
                with tf.control_dependencies([update]):
                    published = self._round.publish(spec.num_tokens, spec.global_step)  # Enqueues the new tokens.
                self.runner = self._round.queue_runner(published)

    def build_step(self, pairs: Pairs) -> tf.Tensor:
        with tf.device(None), tf.compat.v1.name_scope(self._spec.name):
            step = tf.identity(self._round.replica_step(pairs, self._local_round))
            self._steps.append(_Step(pairs, tf.no_op(), step.op))
            step = tf.cast(step, self.local_step.dtype)
            with tf.control_dependencies([self.local_step.assign(step, read_value=False)]):
                return tf.identity(step)

    def declare_chief(self) -> None:
        self._round.has_chief = True

    def first_tokens(self, number: int) -> tf.Operation:
        with self._spec.own_scope():
            return self._round.add_tokens(number, self._spec.global_step)

    def hook(self, is_chief: bool) -> tf.compat.v1.train.SessionRunHook:
        if is_chief:
            self.declare_chief()
            has_python_ops = any(isinstance(gradient, tf.IndexedSlices) for gradient, _ in self._spec.pairs)
            with self._spec.own_scope():
                probe = _ProcessProbe() if has_python_ops else None
                self.threads = self.threads or StepThreads(self._round, self._spec)
            return _ChiefHook(self.runner, self.first_tokens(self._spec.num_required), probe, self.threads)
        self._follow_chief()
        return tf.compat.v1.train.SessionRunHook()

    def diagnose(self, session: tf.compat.v1.Session, seconds: float) -> Diagnosis:
        if session not in self._round.sessions_with_chief:
            return Diagnosis(
                "Nothing runs the updates in this session. Add the hook make_session_run_hook(is_chief=True), or "
                "start get_chief_queue_runner(). Without hooks, all optimizers need the chief's replicas_to_aggregate "
                "and sparse_reduction_type."
            )
        count = session.run(self._round.count, options=QUERY_OPTIONS)
        quorum = self._round.num_required
        is_urgent = not self._has_advised and seconds >= _ADVICE_SECONDS and 0 < count < quorum
        self._has_advised |= is_urgent
        # Spare tokens are no cure for the last batches of several threads, because stale gradients use them up.
        return Diagnosis(
            f"The round has {count} of {quorum} gradients. The other replicas must run as threads of this session. If "
            "there are more or fewer, pass their number as total_num_replicas. If they run in turn, pass "
            f"num_tokens={quorum} to the chief's hook or to get_init_tokens_op. If the last batches do not fill a "
            "round, give a thread pool one task for each batch, and make the number of batches a multiple of "
            f"{max(quorum, self._spec.num_tokens)}.",
            is_urgent,
        )

    def release(self, session: tf.compat.v1.Session) -> bool:
        peers = [replica for replica in self._round.replicas if isinstance(replica, SessionReplica)]
        return any(peer.threads.release(session) for peer in peers if peer.threads is not None)

    def _follow_chief(self) -> None:
        """Move the steps to the chief's round, if this replica was given other settings than the chief.

        This cannot happen when the steps are built. Only the hooks say whether an optimizer is a chief of its own.
        """
        with_chief = [round_ for round_ in rounds_of_variables(self._spec) if round_.has_chief]
        if self._spec.global_step.graph.finalized or not with_chief:  # No chief would run the updates.
            raise InvalidArgumentError(
                f"is_chief=False: this session has no chief's hook for the same variables; {_ONE_SESSION}"
            )
        if self._round.has_chief:
            return
        if len(with_chief) > 1:
            raise InvalidArgumentError(
                "is_chief=False: these variables have several chiefs; give this optimizer the replicas_to_aggregate "
                "and sparse_reduction_type of one of them"
            )
        _compat.FOLLOWING.require()
        (self._round,) = with_chief
        self._round.replicas.append(self)
        for step in self._steps:
            with self._spec.own_scope(), tf.control_dependencies([step.start]):
                moved = self._round.replica_step(step.pairs, self._local_round)
            _compat.replace_input(step.result, 0, moved)  # No public call can replace an input.


class _ProcessProbe:
    """Finds out whether a session can run the operations of a sparse accumulator.

    Such operations call kernels or functions of this process, so they fail if another process executes the graph.
    """

    def __init__(self) -> None:
        self._secret = secret = uuid.uuid4().hex.encode()
        self._answer = tf.numpy_function(lambda: secret, [], tf.string)

    def check(self, session: tf.compat.v1.Session) -> None:
        """Raise unless this process executes the session's graph, directly or in a `create_local_server` server."""
        with contextlib.suppress(tf.errors.OpError):
            if not session.sess_str or session.run(self._answer) == self._secret:
                return
        master = tf.compat.as_str(session.sess_str)
        raise InvalidArgumentError(f"master: expected '' or a server of this process, got {master!r}; {_ONE_SESSION}")


class _ChiefHook(tf.compat.v1.train.SessionRunHook):  # type: ignore[misc]
    """Starts the updates, and releases waiting replicas when the session stops."""

    def __init__(
        self,
        runner: tf.compat.v1.train.QueueRunner,
        more_tokens: tf.Operation,
        probe: _ProcessProbe | None,
        threads: StepThreads,
    ) -> None:
        self._runner = runner
        self._more_tokens = more_tokens
        self._probe = probe
        self._threads = threads
        self._last_runs: dict[int, tf.compat.v1.train.SessionRunContext] = {}
        """The context of each thread's latest run."""

    def after_create_session(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator) -> None:
        if self._probe is not None:
            self._probe.check(session)
        self._last_runs = {}
        self._updater, _ = self._runner.create_threads(session, coord, daemon=True, start=True)
        watcher = Daemon(lambda: self._release_at_stop(session, coord), "replicas")
        coord.register_thread(watcher)
        watcher.start()

    def before_run(self, run_context: tf.compat.v1.train.SessionRunContext) -> None:
        self._last_runs[threading.get_ident()] = run_context
        self._threads.record(run_context)

    def end(self, session: tf.compat.v1.Session) -> None:
        """Finish an update that is under way, so that later hooks see a complete step."""
        session.run(self._runner.cancel_op)
        self._updater.join()

    def _release_at_stop(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator) -> None:
        """Enqueue tokens once a hook has asked to stop, so that no replica waits for a round that will never fill.

        This method runs in its own thread. It polls, because a hook is not notified when a later hook requests a stop.
        """
        with coord.stop_on_exception(), contextlib.suppress(tf.errors.CancelledError):  # The queue may be closed.
            while not coord.wait_for_stop(_POLL_SECONDS):
                if any(run.stop_requested for run in self._last_runs.copy().values()):
                    session.run(self._more_tokens)
