"""One replica of a `SyncReplicasOptimizer` in a cluster, where each worker has its own session."""

from __future__ import annotations

import contextlib

import tensorflow as tf

from gradquorum.tensorflow.cluster.chief import ChiefRunner
from gradquorum.tensorflow.cluster.chief_monitor import ChiefMonitor
from gradquorum.tensorflow.cluster.protocol import ClusterRound
from gradquorum.tensorflow.optimizer.replica import AbstractReplica, Diagnosis, Pairs, ReplicaSpec
from gradquorum.tensorflow.placement import current_device, on_device


class ClusterReplica(AbstractReplica):
    """A replica that communicates with the other replicas only through the parameter servers."""

    runner: ChiefRunner

    def __init__(self, spec: ReplicaSpec) -> None:
        self._spec = spec
        worker = current_device()
        with spec.own_scope():
            self._round = ClusterRound(spec, worker)
            self.tokens = self._round.tokens
            self.local_step = self._round.local_step
            self.initializer = self._round.join()
            with tf.control_dependencies([self._round.begin()]):
                self.chief_initializer = self._round.join().op
            self._leave = self._round.leave()
            self._monitor = ChiefMonitor(self._round, spec.chief_timeout)
            means = self._round.take(spec.sparse_reduction)
        with tf.compat.v1.name_scope(""):  # As in TensorFlow, an export of the caller's scope leaves out the update.
            with tf.device(spec.global_step.device):
                # `chosen` identifies the gradients that the update uses. Evaluating it waits until enough have arrived.
                update = spec.build_update(means, self._round.chosen)
            with spec.own_scope():
                with tf.control_dependencies([update]):
                    published = self._round.publish()
                trained = [spec.global_step, *(variable for _, variable in spec.pairs)]
                self.runner = ChiefRunner(self._round, published, _ping_servers(trained, worker))

    def build_step(self, pairs: Pairs) -> tf.Tensor:
        with tf.compat.v1.name_scope(self._spec.name):
            return self._round.replica_step(pairs, current_device())

    def declare_chief(self) -> None:
        """Do nothing. No other worker sees this graph, so there is no need to record that this replica is the chief."""

    def first_tokens(self, number: int) -> tf.Operation:
        # Spare tokens let one worker fill a round alone. `replaces_tokens`, which lets the chief add tokens when a
        # round stalls, has the same effect. So enable it only if the program has asked for spare tokens.
        self.runner.replaces_tokens = number > self._spec.min_first_tokens
        with self._spec.own_scope():
            return self._round.add_tokens(number)

    def hook(self, is_chief: bool) -> tf.compat.v1.train.SessionRunHook:
        if is_chief:
            return _ChiefHook(self.runner)
        return _WorkerHook(self._leave)

    def diagnose(self, session: tf.compat.v1.Session, seconds: float) -> Diagnosis:
        return self._monitor.diagnose(session, seconds)


def _ping_servers(trained: list[tf.Variable], worker: str) -> list[tf.Tensor]:
    """Build a cheap operation on each parameter server. It fails if that server is down or has been restarted.

    A failed ping stops the chief. The chief should survive the death of a worker, so workers are not pinged unless
    they hold one of the `trained` variables, which are the global step and the variables that the optimizer updates.
    """
    jobs = {_job_of(variable.device) for variable in trained} - {_job_of(worker)}
    others = [variable for variable in tf.compat.v1.global_variables() if _job_of(variable.device) in jobs]
    answers = []
    for device, variable in {variable.device: variable for variable in [*others, *trained]}.items():
        with on_device(device):
            answers.append(tf.identity(tf.compat.v1.is_variable_initialized(variable)))
    return answers


def _job_of(device: str) -> str:
    return tf.DeviceSpec.from_string(device).job or ""


class _ChiefHook(tf.compat.v1.train.SessionRunHook):  # type: ignore[misc]
    """Starts the chief's update threads, and ends the training for all workers when the session ends normally.

    After an error, the training does not end, and the workers wait for a new chief.
    """

    def __init__(self, runner: ChiefRunner) -> None:
        self._runner = runner

    def after_create_session(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator) -> None:
        self._runner.create_threads(session, coord, daemon=True, start=True, ends_at_stop=False)

    def end(self, session: tf.compat.v1.Session) -> None:
        self._runner.end(session)


class _WorkerHook(tf.compat.v1.train.SessionRunHook):  # type: ignore[misc]
    """Enqueues a token when a worker's session ends, to replace the token that this worker took but will not use."""

    def __init__(self, leave: tf.Operation) -> None:
        self._leave = leave

    def end(self, session: tf.compat.v1.Session) -> None:
        with contextlib.suppress(tf.errors.UnavailableError, tf.errors.AbortedError):  # The server may have ended.
            session.run(self._leave)
