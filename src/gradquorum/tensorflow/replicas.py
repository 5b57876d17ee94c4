"""The two forms of a `SyncReplicasOptimizer`'s replica, with their hooks: in one session, and in a cluster."""

from __future__ import annotations

import contextlib
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import NamedTuple

import tensorflow as tf

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.threads import Daemon
from gradquorum.tensorflow.cluster.chief import ChiefRunner
from gradquorum.tensorflow.cluster.placement import current_device
from gradquorum.tensorflow.cluster.protocol import ClusterRound
from gradquorum.tensorflow.cluster.staging import Pairs
from gradquorum.tensorflow.replica_round import local_counter, open_round

_ONE_SESSION = (
    "with variables on local devices, the replicas must be threads that share one local session; otherwise place the "
    "variables on a job of your cluster, with replica_device_setter or tf.device"
)
_POLL_SECONDS = 0.05


class Training(NamedTuple):
    """What a replica is built from."""

    name: str
    pairs: Pairs
    global_step: tf.Variable
    num_required: int
    num_tokens: int
    """The number of tokens after each update."""
    build_update: Callable[[dict[str, tf.Tensor | tf.IndexedSlices]], tf.Operation]
    """Gets the mean gradients by the names of their variables."""

    @contextlib.contextmanager
    def own_scope(self) -> Iterator[None]:
        """Leave the caller's device and control dependencies, which may need a replica's feeds."""
        graph = self.global_step.graph
        with graph.as_default(), tf.control_dependencies(None), tf.device(None), tf.compat.v1.name_scope(self.name):
            yield


class AbstractReplica(ABC):
    """The operations of one `SyncReplicasOptimizer`."""

    step: tf.Tensor
    """Offers the gradients and waits for a token. Its value is the token's global step."""
    initializer: tf.Operation | tf.Tensor
    chief_initializer: tf.Operation

    @abstractmethod
    def chief_runner(self) -> tf.compat.v1.train.QueueRunner:
        """Note that this replica is the chief, and return the runner of the updates."""

    @abstractmethod
    def first_tokens(self, number: int) -> tf.Operation:
        """Build the operation that hands out the first tokens."""

    @abstractmethod
    def hook(self, is_chief: bool) -> tf.compat.v1.train.SessionRunHook:
        """Return the hook for all that follows the initializers and the first tokens."""

    @abstractmethod
    def check_master(self, master: str) -> None:
        """Refuse a session in which this form cannot run."""


class SessionReplica(AbstractReplica):
    """A replica that shares one local session with the others."""

    def __init__(self, training: Training) -> None:
        self._training = training
        with training.own_scope():
            self._round = open_round(training.pairs, training.num_required)
            local_step = local_counter("local_step")
            self.initializer = local_step.initializer
            self.chief_initializer = tf.group(local_step.initializer, self._round.initializer)
        with training.own_scope():
            means = self._round.take()
        with tf.control_dependencies(None):
            update = training.build_update(means)
        with training.own_scope():
            with tf.control_dependencies([update]):
                published = self._round.publish(training.num_tokens, training.global_step)
            self._runner = self._round.queue_runner(published)
        with tf.device(None), tf.compat.v1.name_scope(training.name):
            step = self._round.replica_step(training.pairs, local_step)
            self.step = tf.cast(step, training.global_step.dtype.base_dtype)

    def chief_runner(self) -> tf.compat.v1.train.QueueRunner:
        self._round.has_chief = True
        return self._runner

    def first_tokens(self, number: int) -> tf.Operation:
        with self._training.own_scope():
            return self._round.add_tokens(number, self._training.global_step)

    def hook(self, is_chief: bool) -> tf.compat.v1.train.SessionRunHook:
        if is_chief:
            return _SessionChiefHook(self.chief_runner(), self.first_tokens(self._training.num_required))
        if self._training.global_step.graph.finalized or not self._round.has_chief:  # its session would wait for ever
            raise InvalidArgumentError(
                "is_chief=False: expected a chief's hook in the same session, for the same variables and "
                f"replicas_to_aggregate, got none; {_ONE_SESSION}"
            )
        return tf.compat.v1.train.SessionRunHook()

    def check_master(self, master: str) -> None:
        if master:
            raise InvalidArgumentError(f"master: expected '', got {master!r}; {_ONE_SESSION}")


class ClusterReplica(AbstractReplica):
    """A replica that meets the others on parameter servers."""

    def __init__(self, training: Training) -> None:
        self._training = training
        worker = current_device()
        with training.own_scope():
            self._round = ClusterRound(
                training.pairs, training.global_step, worker, training.num_required, training.num_tokens
            )
            self.initializer = self._round.join()
            with tf.control_dependencies([self._round.begin()]):
                self.chief_initializer = self._round.join().op
            self._leave = self._round.add_tokens(1)
            means = self._round.take()
        # Parts of an update need no gradient, such as the decay of Adam's moments. They must wait all the same.
        with (
            tf.control_dependencies(None),
            tf.control_dependencies([self._round.chosen]),
            tf.device(training.global_step.device),
        ):
            update = training.build_update(means)
        with training.own_scope():
            with tf.control_dependencies([update]):
                published = self._round.publish()
            self._runner = ChiefRunner(self._round, published)
        with tf.compat.v1.name_scope(training.name):
            self.step = self._round.replica_step()

    def chief_runner(self) -> ChiefRunner:
        return self._runner

    def first_tokens(self, number: int) -> tf.Operation:
        self._runner.replaces_tokens = number > 0  # such a program lets a worker count several times in any case
        with self._training.own_scope():
            return self._round.add_tokens(number)

    def hook(self, is_chief: bool) -> tf.compat.v1.train.SessionRunHook:
        if is_chief:
            return _ClusterChiefHook(self._runner)
        return _ClusterWorkerHook(self._leave)

    def check_master(self, master: str) -> None:
        """Stock operations run in every session."""


class _SessionChiefHook(tf.compat.v1.train.SessionRunHook):  # type: ignore[misc]
    """Starts the updates, and releases waiting replicas at a stop."""

    def __init__(self, runner: tf.compat.v1.train.QueueRunner, more_tokens: tf.Operation) -> None:
        self._runner = runner
        self._more_tokens = more_tokens
        self._last_runs: dict[int, tf.compat.v1.train.SessionRunContext] = {}
        """The context of each thread's latest run."""

    def after_create_session(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator) -> None:
        self._last_runs = {}
        self._updater, _ = self._runner.create_threads(session, coord, daemon=True, start=True)
        watcher = Daemon(lambda: self._release_at_stop(session, coord), "replicas")
        coord.register_thread(watcher)
        watcher.start()

    def before_run(self, run_context: tf.compat.v1.train.SessionRunContext) -> None:
        self._last_runs[threading.get_ident()] = run_context

    def end(self, session: tf.compat.v1.Session) -> None:
        """Finish an update that is under way, so that the hooks after this one see whole steps."""
        session.run(self._runner.cancel_op)
        self._updater.join()

    def _release_at_stop(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator) -> None:
        """Hand out tokens once a hook has asked to stop: the round that replicas wait for will not fill any more.

        This polls, because a session does not tell a hook about the requests of those that come after it.
        """
        with coord.stop_on_exception(), contextlib.suppress(tf.errors.CancelledError):  # the queue was closed
            while not coord.wait_for_stop(_POLL_SECONDS):
                if any(run.stop_requested for run in self._last_runs.copy().values()):
                    session.run(self._more_tokens)


class _ClusterChiefHook(tf.compat.v1.train.SessionRunHook):  # type: ignore[misc]
    """Starts the updates, and ends the training. After an error, the workers wait for the next chief instead."""

    def __init__(self, runner: ChiefRunner) -> None:
        self._runner = runner

    def after_create_session(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator) -> None:
        self._runner.create_threads(session, coord, daemon=True, start=True, ends_at_stop=False)

    def end(self, session: tf.compat.v1.Session) -> None:
        self._runner.end(session)


class _ClusterWorkerHook(tf.compat.v1.train.SessionRunHook):  # type: ignore[misc]
    """Gives the token of a worker that leaves to the others, who would else wait for its gradient."""

    def __init__(self, leave: tf.Operation) -> None:
        self._leave = leave

    def end(self, session: tf.compat.v1.Session) -> None:
        with contextlib.suppress(tf.errors.UnavailableError, tf.errors.AbortedError):  # the server has ended first
            session.run(self._leave)
