"""A drop-in replacement for TensorFlow 1's `SyncReplicasOptimizer` and its session hook."""

from __future__ import annotations

import functools
import threading
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from typing import Literal, get_args

import tensorflow as tf

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arguments import check_timeout
from gradquorum.core.inputs.arrays import as_integer
from gradquorum.tensorflow.cluster.replica import ClusterReplica
from gradquorum.tensorflow.optimizer.replica import (
    AbstractReplica,
    GlobalStep,
    Gradient,
    Means,
    Pairs,
    ReplicaSpec,
    SparseReduction,
    signature,
)
from gradquorum.tensorflow.optimizer.update import apply_averages, build_delayed, without_deduplication
from gradquorum.tensorflow.optimizer.watchdog import expect_hook, record_calls, watch
from gradquorum.tensorflow.placement import GRAPH_TARGET, is_in_cluster, on_device
from gradquorum.tensorflow.session.replica import SessionReplica

_TensorFlowClass = tf.compat.v1.train.SyncReplicasOptimizer
_SPARSE_REDUCTIONS = get_args(SparseReduction)


class SyncReplicasOptimizer(_TensorFlowClass):  # type: ignore[misc, valid-type]
    """Wraps a TensorFlow 1 optimizer so that each update uses the mean of several replicas' gradients.

    This is a subclass of TensorFlow's class, and a drop-in replacement for it. Gradients that arrive after their round
    is full are dropped. Within a sparse gradient, rows with the same id are summed first. By default, each row is then
    averaged over the gradients that contain it.

    As in TensorFlow, each training step submits its gradients and then waits for a token from a queue. The chief
    refills that queue after each update.

    If the variables are on devices of a cluster, each replica is a worker with its own graph and session. Otherwise the
    replicas are threads that share one session. Those threads can all run the same training operation. Alternatively,
    each thread can have its own optimizer for the same variables. In that case, give the session every optimizer's
    hook from `make_session_run_hook`, and pass `is_chief=True` for exactly one hook.

    If the replicas disagree on `replicas_to_aggregate`, `total_num_replicas` or `sparse_reduction_type`, the chief's
    values count. In one session, that needs the hooks.

    Differences from TensorFlow's class:

    * By default, the chief starts with only the tokens that the first round needs. TensorFlow starts with
      `replicas_to_aggregate` tokens, with which one replica can train alone. So if the last batches do not fill a
      round, their steps wait. In one session with the hook, they return once the other replicas' threads have ended.
      The idle threads of a pool do not end. So give a pool one task for each batch, and make the number of batches a
      multiple of `replicas_to_aggregate` or `total_num_replicas`, whichever is larger. If those two are equal, each
      thread may instead run the same number of steps.
    * An update averages exactly `replicas_to_aggregate` gradients. TensorFlow may average more.
    * The gradients of a replica's step are used either for all variables or for none. TensorFlow may drop them for only
      some of the variables.
    * No operation that `opt` builds runs before its round is full. TensorFlow decays Adam's moments while it waits.
      A learning rate that you built yourself, such as ``2 * variable``, is still read one round early, as in
      TensorFlow. To avoid that, give `opt` the variable itself, or ``lambda: 2 * variable``.
    * `variable_averages` are updated before the replicas continue, not concurrently.
    * When a hook stops the session, waiting replicas return and the chief's threads end. In TensorFlow, they may hang.
    * Control dependencies around `minimize` apply to the replica's step, not to the chief's update.
    * A replica's local step (the variable `sync_rep_local_step`) is the global step of its latest token. Assigning to
      that variable does not change which gradients are dropped as stale.
    * A blocked step logs the likely cause every 45 seconds, to the logger ``gradquorum``. This and `chief_timeout`
      cover `run`, `make_callable` and `partial_run`. A session without our hook is not covered if its graph had the
      hook, or while another session of the process has it.

    In a cluster:

    * A parameter server keeps each of a round's gradients until the update. TensorFlow keeps only their sum.
    * If a worker builds two optimizers on one device, they have separate rounds, even for the same variables. All
      workers must build them in the same order, because the workers' optimizers are paired up by that order.
    * An invalid id or shape raises `InvalidArgumentError` in that worker's step, and changes nothing.
    * If a worker is killed during a step, either all of that step's gradients are used, or none.
    * When a new chief starts, it drops all earlier gradients and tokens. If the old chief is still running, the old
      chief raises a `ValueError`. If it has failed, the new one keeps a token for each worker that closed its session.
    * With a session per epoch, a worker that opens its next session before the chief loses that epoch. The chief waits
      15 seconds for it, and then raises a `ValueError`. With a process per epoch, it waits for that worker's restart.
    * If a worker closes its `MonitoredSession`, the others fill the rounds without it.
    * When the chief ends the training, a step that would wait raises `OutOfRangeError`. That ends the ``with`` block of
      a `MonitoredSession` quietly.
    * If the chief fails, the workers log its error and wait for a new chief. In TensorFlow, the workers stop.
    * With more than the default `num_tokens`, the chief also enqueues extra tokens if a round does not fill for a
      minute. The waiting workers then compute the missing gradients.

    Args:
        opt: the `tf.compat.v1.train.Optimizer` that computes gradients and updates the variables.
        replicas_to_aggregate: number of gradients in an update.
        total_num_replicas: number of replicas, by default `replicas_to_aggregate`. With more replicas than that, the
            slowest ones' gradients are dropped. With fewer, each replica contributes several gradients to a round.
        variable_averages: a `tf.train.ExponentialMovingAverage` to apply after each update, or None.
        variables_to_average: the variables to average; None for all trainable ones.
        use_locking: has no effect, as in TensorFlow. Pass it to `opt` instead.
        name: name scope of the operations.
        sparse_reduction_type: how a round's sparse gradients are combined. ``"MEAN"`` divides a row by the number of
            gradients that contain it, ``"MEAN_BY_COUNT"`` by `replicas_to_aggregate`, and ``"SUM"`` does not divide.
            With unsorted or repeated ids, the result of TensorFlow's class is close to a sum, so ``"SUM"`` suits a
            learning rate that was tuned with that class. Dense gradients are always averaged.
        chief_timeout: in a cluster, the seconds that a step waits while no chief is running. None waits forever.
            After the timeout, the waiting steps of all workers raise `tf.errors.InvalidArgumentError` with the cause:
            the chief has failed, was killed or has not started. A chief that dies without reporting an error is noticed
            after 10 seconds.
        target: ``"graph"`` makes the optimizer work as in a cluster, even if no variable is on a cluster's device. Use
            it for several sessions on one `tf.train.Server`, or for a session whose server is in another process.

    Attributes:
        chief_init_op: initializes the chief, for programs without the hook. `apply_gradients` creates this attribute
            and the next two.
        local_step_init_op: initializes any other replica.
        ready_for_local_init_op: the names of the global variables that are not initialized.

    Raises:
        ValueError: `opt` is not a TensorFlow 1 optimizer, or another argument is invalid.

    Source:
        The TensorFlow equivalent is `tf.compat.v1.train.SyncReplicasOptimizer`.
    """

    def __init__(
        self,
        opt: tf.compat.v1.train.Optimizer,
        replicas_to_aggregate: int,
        total_num_replicas: int | None = None,
        variable_averages: tf.train.ExponentialMovingAverage | None = None,
        variables_to_average: Iterable[tf.Variable] | None = None,
        use_locking: bool = False,
        name: str = "sync_replicas",
        *,
        sparse_reduction_type: SparseReduction = "MEAN",
        chief_timeout: float | None = None,
        target: Literal["graph"] | None = None,
    ) -> None:
        # The constructor of TensorFlow's class would log that the class is deprecated.
        super(_TensorFlowClass, self).__init__(use_locking, name)
        if not (hasattr(opt, "compute_gradients") and hasattr(opt, "apply_gradients")):
            raise InvalidArgumentError(
                f"opt: expected a tf.compat.v1.train.Optimizer, got {type(opt).__name__}; with a Keras optimizer use "
                "gradquorum.SyncReplicas"
            )
        if not isinstance(sparse_reduction_type, str) or sparse_reduction_type not in _SPARSE_REDUCTIONS:
            raise InvalidArgumentError(
                f"sparse_reduction_type: expected one of {', '.join(_SPARSE_REDUCTIONS)}, got {sparse_reduction_type!r}"
            )
        if target not in (None, GRAPH_TARGET):
            raise InvalidArgumentError(f"target: expected None or {GRAPH_TARGET!r}, got {target!r}")
        if total_num_replicas is None:
            total_num_replicas = replicas_to_aggregate
        self._sparse_reduction = sparse_reduction_type
        self._target = target
        self._chief_timeout = _as_timeout(chief_timeout)
        self._replicas: dict[Hashable, AbstractReplica] = {}
        """One replica object for each set of variables that this optimizer trains in its latest graph."""

        # Subclasses use these attributes of TensorFlow's class.
        self._opt = opt
        self._replicas_to_aggregate = _as_count("replicas_to_aggregate", replicas_to_aggregate)
        self._total_num_replicas = _as_count("total_num_replicas", total_num_replicas)
        self._tokens_per_step = max(self._total_num_replicas, self._replicas_to_aggregate)
        self._variable_averages = variable_averages
        self._variables_to_average = variables_to_average
        self._gradients_applied = False
        self._global_step: GlobalStep | None = None
        self._sync_token_queue: tf.queue.QueueBase | None = None
        self._chief_queue_runner: tf.compat.v1.train.QueueRunner | None = None

    def compute_gradients(self, *args: object, **kwargs: object) -> list[tuple[Gradient | None, tf.Variable]]:
        """Return this replica's own gradients, as the wrapped optimizer computes them."""
        gradients: list[tuple[Gradient | None, tf.Variable]] = self._opt.compute_gradients(*args, **kwargs)
        return gradients

    def apply_gradients(
        self,
        grads_and_vars: Iterable[tuple[Gradient | None, tf.Variable]],
        global_step: GlobalStep | None = None,
        name: str | None = None,
    ) -> tf.Tensor:
        """Build a replica's training step, and the update that the chief runs in the background.

        This method may be called several times. Training steps that are built for the same variables share their
        rounds and their update.

        Args:
            grads_and_vars: pairs of a gradient (a tensor, `tf.IndexedSlices` or None) and its variable.
            global_step: the variable that each update increments. For a reference variable, its tensor works, too.
            name: name of the result.

        Returns:
            A tensor that submits the gradients and waits for a token. Its value is the global step at which that token
            was enqueued. After the chief has ended the training, it raises `tf.errors.OutOfRangeError`.

        Raises:
            ValueError: there is no graph, no gradient or no global step. The graph is unchanged.
        """
        given = list(grads_and_vars)
        pairs = [(gradient, variable) for gradient, variable in given if gradient is not None]
        global_step = _check(pairs, global_step)
        if self._global_step is not None and self._global_step.graph is not global_step.graph:
            self._replicas = {}  # An Estimator builds a new graph for each call of `train`.
        self._global_step = global_step
        key = global_step.name, signature(pairs)
        with global_step.graph.as_default():
            if key not in self._replicas:
                spec = ReplicaSpec(
                    name=self.get_name(),
                    pairs=pairs,
                    global_step=global_step,
                    num_required=self._replicas_to_aggregate,
                    num_tokens=self._tokens_per_step,
                    min_first_tokens=max(self._replicas_to_aggregate - self._total_num_replicas, 0),
                    caller_scope=f"{global_step.graph.get_name_scope()}/".lstrip("/"),
                    sparse_reduction=self._sparse_reduction,
                    chief_timeout=self._chief_timeout,
                    build_update=functools.partial(build_delayed, functools.partial(self._build_update, given)),
                )
                self._replicas[key] = self._new_replica(spec)
            replica = self._replicas[key]
            step = replica.build_step(pairs)
            with tf.compat.v1.name_scope(""):  # These operations refer to the update, which is outside the scope.
                self._expose(replica, step.device)
            watch(step, replica)
            return tf.identity(step, name=name or self.get_name())

    def make_session_run_hook(self, is_chief: bool, num_tokens: int = -1) -> tf.compat.v1.train.SessionRunHook:
        """Return the hook that initializes this replica in a `MonitoredTrainingSession` or an Estimator.

        Args:
            is_chief: whether the hook also runs the updates. Exactly one replica is the chief.
            num_tokens: number of tokens that the chief enqueues at the start, as for `get_init_tokens_op`.
        """
        if is_chief:
            for replica in self._replicas.values():
                # Declare the chief now, not in `_Hook.begin`. Another replica's hook may begin first, and would raise
                # if no chief had been declared.
                replica.declare_chief()
        return _Hook(self, is_chief, num_tokens)

    def get_chief_queue_runner(self) -> tf.compat.v1.train.QueueRunner:
        """Return the `QueueRunner` that runs the updates, for programs without the hook.

        Raises:
            ValueError: `apply_gradients` has not been called.
        """
        for replica in self._built_replicas("get_chief_queue_runner"):
            replica.declare_chief()
        return self._chief_queue_runner

    def get_init_tokens_op(self, num_tokens: int = -1) -> tf.Operation:
        """Return the operation that enqueues the first tokens, for programs without the hook.

        Args:
            num_tokens: number of steps that return without waiting for an update. -1 means the fewest that fill
                a round: ``replicas_to_aggregate - total_num_replicas``, or 0. With more, a replica can fill a round
                without the others.

        Raises:
            ValueError: `apply_gradients` has not been called, or the first round cannot fill with so few tokens.
        """
        replicas = self._built_replicas("get_init_tokens_op")
        number = as_integer("num_tokens", num_tokens)
        needed = self._replicas_to_aggregate - self._total_num_replicas
        if number == -1:
            number = needed
        if number < needed:
            raise InvalidArgumentError(
                f"num_tokens: expected at least {needed} (replicas_to_aggregate - total_num_replicas), or the first "
                f"round cannot fill; got {number}"
            )
        return _group([replica.first_tokens(max(number, 0)) for replica in replicas])

    def get_slot(self, *args: object, **kwargs: object) -> tf.Variable | None:
        """Return a slot of the wrapped optimizer."""
        return self._opt.get_slot(*args, **kwargs)

    def get_slot_names(self, *args: object, **kwargs: object) -> list[str]:
        """Return the names of the wrapped optimizer's slots."""
        return list(self._opt.get_slot_names(*args, **kwargs))

    def variables(self) -> list[tf.Variable]:
        """Return the variables of the wrapped optimizer."""
        return list(self._opt.variables())

    def _new_replica(self, spec: ReplicaSpec) -> AbstractReplica:
        devices = [spec.global_step.device, *(each.device for pair in spec.pairs for each in pair)]
        if self._target == GRAPH_TARGET or any(map(is_in_cluster, devices)):
            return ClusterReplica(spec)
        return SessionReplica(spec)

    def _build_update(self, given: Sequence[tuple[Gradient | None, tf.Variable]], means: Means) -> tf.Operation:
        """Build the wrapped optimizer's update from the mean gradients, followed by the moving averages."""
        with tf.compat.v1.name_scope(""):  # Optimizer state must have the same names as in TensorFlow's checkpoints.
            merged = [(None if gradient is None else means[variable.name], variable) for gradient, variable in given]
            with without_deduplication(self._opt):
                update = self._opt.apply_gradients(merged, self._global_step)
            if self._variable_averages is None:
                return update
            variables = self._variables_to_average
            if variables is None:
                variables = tf.compat.v1.trainable_variables()
            with tf.control_dependencies([update]):
                return apply_averages(self._variable_averages, variables)

    def _expose(self, latest: AbstractReplica, worker: str) -> None:
        """Set the attributes that TensorFlow's `apply_gradients` sets.

        The initializers and the queue runner combine those of all replica objects. The local step and the token queue
        come from `latest`.
        """
        replicas = list(self._replicas.values())
        self._gradients_applied = True
        self._local_step = latest.local_step
        self._sync_token_queue = latest.tokens
        self._chief_queue_runner = latest.runner
        if len(replicas) > 1:
            self._chief_queue_runner = _RunnerGroup([replica.runner for replica in replicas])
        self.local_step_init_op = _group([replica.initializer for replica in replicas])
        self.chief_init_op = _group([replica.chief_initializer for replica in replicas])
        with tf.control_dependencies(None), on_device(worker), tf.compat.v1.name_scope(self.get_name()):
            self.ready_for_local_init_op = tf.compat.v1.report_uninitialized_variables(tf.compat.v1.global_variables())
        self.ready_for_local_init_op.mark_used()  # Otherwise TensorFlow logs an error if a program does not run it.

    def _built_replicas(self, what: str) -> list[AbstractReplica]:
        """Return the replica objects, or raise if `apply_gradients` has not been called. `what` names the caller."""
        if not self._replicas:
            raise InvalidArgumentError(f"{what}: call minimize or apply_gradients first")
        return list(self._replicas.values())


class _Hook(tf.compat.v1.train.SessionRunHook):  # type: ignore[misc]
    """Initializes the optimizer's replica objects, and then forwards each session event to their hooks.

    A program may create this hook before `apply_gradients`, so the replica objects are looked up only in `begin`.
    """

    def __init__(self, optimizer: SyncReplicasOptimizer, is_chief: bool, num_tokens: int) -> None:
        self._optimizer = optimizer
        self._is_chief = is_chief
        self._num_tokens = num_tokens

    def begin(self) -> None:
        replicas = self._optimizer._built_replicas("the hook")  # noqa: SLF001  # The optimizer made this hook.
        if self._is_chief:
            self._initializers = [self._optimizer.chief_init_op, self._optimizer.get_init_tokens_op(self._num_tokens)]
        else:
            self._initializers = [self._optimizer.local_step_init_op]
        self._hooks = [replica.hook(self._is_chief) for replica in replicas]
        expect_hook(self._initializers[0].graph)

    def after_create_session(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator) -> None:
        record_calls(session)
        missing = [name.decode() for name in session.run(self._optimizer.ready_for_local_init_op)]
        if missing:
            raise RuntimeError(f"these variables are not initialized: {', '.join(missing)}")
        for initializer in self._initializers:
            session.run(initializer)
        for hook in self._hooks:
            hook.after_create_session(session, coord)

    def before_run(self, run_context: tf.compat.v1.train.SessionRunContext) -> None:
        for hook in self._hooks:
            hook.before_run(run_context)

    def end(self, session: tf.compat.v1.Session) -> None:
        for hook in self._hooks:
            hook.end(session)


class _RunnerGroup(tf.compat.v1.train.QueueRunner):  # type: ignore[misc]
    """Starts several queue runners as one."""

    def __init__(self, runners: list[tf.compat.v1.train.QueueRunner]) -> None:
        updates = [op for runner in runners for op in runner.enqueue_ops]
        close = _group([runner.close_op for runner in runners])
        super().__init__(runners[-1].queue, updates, close, close)
        self._runners = runners

    def create_threads(
        self,
        sess: tf.compat.v1.Session,
        coord: tf.train.Coordinator | None = None,
        daemon: bool = False,
        start: bool = False,
    ) -> list[threading.Thread]:
        return [thread for runner in self._runners for thread in runner.create_threads(sess, coord, daemon, start)]


def _group(ops: list[tf.Operation | tf.Tensor]) -> tf.Operation | tf.Tensor:
    """Group operations, without the caller's control dependencies. Return a single operation unchanged."""
    if len(ops) == 1:
        return ops[0]
    with ops[0].graph.as_default(), tf.control_dependencies(None):
        return tf.group(ops)


def _as_timeout(value: object) -> float | None:
    try:
        return check_timeout(value)
    except InvalidArgumentError:
        raise InvalidArgumentError(f"chief_timeout: expected 0 or more seconds, or None; got {value!r}") from None


def _as_count(name: str, value: object) -> int:
    count = as_integer(name, value)
    if count < 1:
        raise InvalidArgumentError(f"{name}: expected at least 1, got {count}")
    return count


def _check(pairs: Pairs, global_step: object) -> GlobalStep:
    """Validate the arguments of `apply_gradients`, and return the global step."""
    if tf.executing_eagerly() or tf.inside_function():
        raise InvalidArgumentError(
            "apply_gradients: expected a TensorFlow 1 graph, got eager mode or a tf.function; build the model under "
            "tf.Graph().as_default(), or use gradquorum.SyncReplicas"
        )
    if not pairs:
        raise InvalidArgumentError("grads_and_vars: expected at least one variable with a gradient, got none")
    # `get_global_step` returns such a tensor if the variable is in no collection of global steps.
    is_reference = isinstance(global_step, tf.Tensor) and global_step.dtype != global_step.dtype.base_dtype
    if not (is_reference or isinstance(global_step, tf.Variable)):
        raise InvalidArgumentError(
            f"global_step: expected a variable, got {global_step!r}; use tf.compat.v1.train.get_or_create_global_step()"
        )
    for gradient, variable in pairs:
        if not isinstance(gradient, tf.Tensor | tf.IndexedSlices):
            raise InvalidArgumentError(
                f"{variable.name}: expected a tensor or tf.IndexedSlices as its gradient, got {type(gradient).__name__}"
            )
    for name, count in Counter(variable.name for _, variable in pairs).items():
        if count > 1:
            raise InvalidArgumentError(f"grads_and_vars: expected one gradient for {name}, got {count}; add them up")
    return global_step
