"""TensorFlow 1's `SyncReplicasOptimizer` and its hook, for replicas that are threads of one session."""

from __future__ import annotations

import contextlib
import threading
from collections import Counter
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

import tensorflow as tf

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arrays import as_integer
from gradquorum.core.system.threads import Daemon
from gradquorum.tensorflow.replica_round import Pairs, ReplicaRound, local_counter, open_round

_ONE_SESSION = (
    "the replicas must be threads that share one local session; for replicas in other processes use "
    "gradquorum.SyncReplicas (docs/from-tensorflow.md)"
)
_POLL_SECONDS = 0.05


class _Built(NamedTuple):
    """The results of `apply_gradients` that later calls need."""

    round: ReplicaRound
    global_step: Any
    queue_runner: Any


class SyncReplicasOptimizer(tf.compat.v1.train.Optimizer):  # type: ignore[misc]
    """Wraps an optimizer of TensorFlow 1 so that each update uses the mean of several replicas' gradients.

    The replicas are threads that share one session. They run the same training operation, or each that of its own
    `SyncReplicasOptimizer` for the same variables. Gradients that come after their round is full are dropped. The mean
    of a sparse row is over the gradients that touched it, after summing the repeats within each.

    It differs from the class of TensorFlow 2.21 in these ways:

    * An update has exactly `replicas_to_aggregate` gradients, the same for all variables. In TensorFlow it has at least
      that many, and one can be late for only some variables.
    * `variable_averages` are updated before the replicas go on, not meanwhile.
    * When a hook stops the session, waiting replicas return and the chief's threads end. TensorFlow's may go on
      waiting.
    * Control dependencies around `minimize` hold for the replica only, not for the chief's update.
    * The local step counts the updates of this session; TensorFlow keeps the global step in `sync_rep_local_step`. The
      training operation still returns the global step.
    * A `master`, devices of other jobs or tasks, and a session without the chief's hook are refused with a
      `ValueError`.

    Args:
        opt: the `tf.compat.v1.train.Optimizer` that computes gradients and updates the variables.
        replicas_to_aggregate: number of gradients in an update.
        total_num_replicas: number of replicas, by default `replicas_to_aggregate`. Any more are backups; if there are
            fewer, each contributes several gradients.
        variable_averages: a `tf.train.ExponentialMovingAverage` to apply after each update, or None.
        variables_to_average: its variables; None for all trainable ones.
        use_locking: has no effect, as in TensorFlow; give it to `opt`.
        name: name scope of the operations.

    Attributes:
        chief_init_op: initializes the chief, for programs without the hook. All three exist after `apply_gradients`.
        local_step_init_op: initializes another replica.
        ready_for_local_init_op: the names of the global variables that are not initialized.

    Raises:
        ValueError: `opt` is not such an optimizer, or a number is not a positive integer.

    Source:
        `tf.compat.v1.train.SyncReplicasOptimizer`.
    """

    def __init__(
        self,
        opt: Any,
        replicas_to_aggregate: int,
        total_num_replicas: int | None = None,
        variable_averages: Any = None,
        variables_to_average: Any = None,
        use_locking: bool = False,
        name: str = "sync_replicas",
    ) -> None:
        super().__init__(use_locking, name)
        if not (hasattr(opt, "compute_gradients") and hasattr(opt, "apply_gradients")):
            raise InvalidArgumentError(
                f"opt: expected a tf.compat.v1.train.Optimizer, got {type(opt).__name__}; with a Keras optimizer use "
                "gradquorum.SyncReplicas"
            )
        self._opt = opt
        self._num_required = self._num_replicas = _as_count("replicas_to_aggregate", replicas_to_aggregate)
        if total_num_replicas is not None:
            self._num_replicas = _as_count("total_num_replicas", total_num_replicas)
        self._averages = variable_averages
        self._averaged = variables_to_average
        self._built: _Built | None = None

    def compute_gradients(self, *args: Any, **kwargs: Any) -> Any:
        """Return this replica's own gradients, as the wrapped optimizer computes them."""
        return self._opt.compute_gradients(*args, **kwargs)

    def apply_gradients(
        self, grads_and_vars: Iterable[tuple[Any, Any]], global_step: Any = None, name: str | None = None
    ) -> Any:
        """Build a replica's training operation, and the update that the chief runs in the background.

        Args:
            grads_and_vars: pairs of a gradient (a tensor, `tf.IndexedSlices` or None) and its variable.
            global_step: the variable that each update increments.
            name: name of the result.

        Returns:
            A tensor that offers the gradients and waits for a token. Its value is the global step at which that token
            was handed out.

        Raises:
            ValueError: there is no graph, no gradient or no global step, or something is placed in another process.
                The graph has not changed.
        """
        given = list(grads_and_vars)
        pairs = [(gradient, variable) for gradient, variable in given if gradient is not None]
        _check(pairs, global_step)
        with global_step.graph.as_default():
            with self._own_scope():
                round_ = open_round(pairs, self._num_required)
                local_step = local_counter("local_step")
                self.local_step_init_op = local_step.initializer
                self.chief_init_op = tf.group(local_step.initializer, round_.initializer)
            self._built = _Built(round_, global_step, self._build_chief(round_, given, global_step))
            with self._own_scope():
                v1 = tf.compat.v1
                self.ready_for_local_init_op = v1.report_uninitialized_variables(v1.global_variables())
                self.ready_for_local_init_op.mark_used()  # or TensorFlow logs an error if a program does without it
            with tf.device(None), tf.compat.v1.name_scope(self.get_name()):
                step = tf.cast(round_.replica_step(pairs, local_step), global_step.dtype.base_dtype)
            return tf.identity(step, name=name or self.get_name())

    def make_session_run_hook(self, is_chief: bool, num_tokens: int = -1) -> Any:
        """Return the hook that initializes this replica in a `MonitoredTrainingSession`.

        Args:
            is_chief: whether the hook also runs the updates. The session needs one such hook.
            num_tokens: as for `get_init_tokens_op`.
        """
        if is_chief and self._built is not None:
            self._built.round.has_chief = True
        return _Hook(self, is_chief, num_tokens)

    def get_chief_queue_runner(self) -> Any:
        """Return the `QueueRunner` that runs the updates, for programs without the hook.

        Raises:
            ValueError: `apply_gradients` has not been called.
        """
        built = self._require_built("get_chief_queue_runner")
        built.round.has_chief = True
        return built.queue_runner

    def get_init_tokens_op(self, num_tokens: int = -1) -> Any:
        """Return the operation that hands out the first tokens, for programs without the hook.

        Args:
            num_tokens: number of runs that return without waiting for an update; -1 means `replicas_to_aggregate`.

        Raises:
            ValueError: `apply_gradients` has not been called, or with so few tokens the first round cannot fill.
        """
        built = self._require_built("get_init_tokens_op")
        number = as_integer("num_tokens", num_tokens)
        if number == -1:
            number = self._num_required
        needed = self._num_required - self._num_replicas
        if number < needed:
            raise InvalidArgumentError(
                f"num_tokens: expected at least {needed} (replicas_to_aggregate - total_num_replicas), or the first "
                f"round cannot fill; got {number}"
            )
        with built.global_step.graph.as_default(), self._own_scope():
            return built.round.add_tokens(max(number, 0), built.global_step)

    def get_slot(self, *args: Any, **kwargs: Any) -> Any:
        """Return a slot of the wrapped optimizer."""
        return self._opt.get_slot(*args, **kwargs)

    def get_slot_names(self, *args: Any, **kwargs: Any) -> Any:
        """Return the names of the wrapped optimizer's slots."""
        return self._opt.get_slot_names(*args, **kwargs)

    def variables(self) -> Any:
        """Return the variables of the wrapped optimizer."""
        return self._opt.variables()

    def _build_chief(self, round_: ReplicaRound, given: Pairs, global_step: Any) -> Any:
        """Build the update and return its queue runner."""
        with self._own_scope():
            means = round_.take()
        with tf.control_dependencies(None), tf.compat.v1.name_scope(""):  # checkpoints have the slots by these names
            merged = [(None if gradient is None else means[variable.name], variable) for gradient, variable in given]
            update = self._opt.apply_gradients(merged, global_step)
            if self._averages is not None:
                with tf.control_dependencies([update]):
                    update = self._averages.apply(self._averaged)
        with self._own_scope():
            with tf.control_dependencies([update]):
                published = round_.publish(max(self._num_replicas, self._num_required), global_step)
            return round_.queue_runner(published)

    @contextlib.contextmanager
    def _own_scope(self) -> Iterator[None]:
        """Leave the caller's device and control dependencies, which may need a replica's feeds."""
        with tf.control_dependencies(None), tf.device(None), tf.compat.v1.name_scope(self.get_name()):
            yield

    def _require_built(self, what: str) -> _Built:
        if self._built is None:
            raise InvalidArgumentError(f"{what}: expected a call of minimize or apply_gradients first, got none")
        return self._built


class _Hook(tf.compat.v1.train.SessionRunHook):  # type: ignore[misc]
    """Initializes a replica. The chief's also starts the updates, and releases waiting replicas at a stop."""

    def __init__(self, optimizer: SyncReplicasOptimizer, is_chief: bool, num_tokens: int) -> None:
        self._optimizer = optimizer
        self._is_chief = is_chief
        self._num_tokens = num_tokens
        self._last_runs: dict[int, Any] = {}
        """The context of each thread's latest run."""

    def begin(self) -> None:
        built = self._optimizer._require_built("the hook")  # noqa: SLF001  # of the class that made this hook
        if self._is_chief:
            self._runner = self._optimizer.get_chief_queue_runner()
            self._first_tokens = self._optimizer.get_init_tokens_op(self._num_tokens)
            self._more_tokens = self._optimizer.get_init_tokens_op()
        elif built.global_step.graph.finalized or not built.round.has_chief:  # its session would wait for ever
            raise InvalidArgumentError(
                "is_chief=False: expected a chief's hook in the same session, for the same variables and "
                f"replicas_to_aggregate, got none; {_ONE_SESSION}"
            )

    def after_create_session(self, session: Any, coord: Any) -> None:
        if session.sess_str:
            raise InvalidArgumentError(
                f"master: expected '', got {tf.compat.as_str(session.sess_str)!r}; {_ONE_SESSION}"
            )
        missing = [name.decode() for name in session.run(self._optimizer.ready_for_local_init_op)]
        if missing:
            raise RuntimeError(f"expected initialized variables, but these are not: {', '.join(missing)}")
        if not self._is_chief:
            session.run(self._optimizer.local_step_init_op)
            return
        session.run(self._optimizer.chief_init_op)
        session.run(self._first_tokens)
        self._last_runs = {}
        self._updater, _ = self._runner.create_threads(session, coord, daemon=True, start=True)
        watcher = Daemon(lambda: self._release_at_stop(session, coord), "replicas")
        coord.register_thread(watcher)
        watcher.start()

    def before_run(self, run_context: Any) -> None:
        self._last_runs[threading.get_ident()] = run_context

    def end(self, session: Any) -> None:
        """Finish an update that is under way, so that the hooks after this one see whole steps."""
        if self._is_chief:
            session.run(self._runner.cancel_op)
            self._updater.join()

    def _release_at_stop(self, session: Any, coord: Any) -> None:
        """Hand out tokens once a hook has asked to stop: the round that replicas wait for will not fill any more.

        This polls, because a session does not tell a hook about the requests of those that come after it.
        """
        with coord.stop_on_exception(), contextlib.suppress(tf.errors.CancelledError):  # the queue was closed
            while not coord.wait_for_stop(_POLL_SECONDS):
                if any(run.stop_requested for run in self._last_runs.copy().values()):
                    session.run(self._more_tokens)


def _as_count(name: str, value: object) -> int:
    count = as_integer(name, value)
    if count < 1:
        raise InvalidArgumentError(f"{name}: expected at least 1, got {count}")
    return count


def _check(pairs: Pairs, global_step: Any) -> None:
    """Refuse the arguments of `apply_gradients` unless one local session can train with them."""
    if tf.executing_eagerly() or tf.inside_function():
        raise InvalidArgumentError(
            "apply_gradients: expected a graph of TensorFlow 1, got eager mode or a tf.function; build the model under "
            "tf.Graph().as_default(), or use gradquorum.SyncReplicas"
        )
    if not pairs:
        raise InvalidArgumentError("grads_and_vars: expected at least one variable with a gradient, got none")
    if not isinstance(global_step, tf.Variable):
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
    for placed in (global_step, *(each for pair in pairs for each in pair)):
        device = tf.DeviceSpec.from_string(placed.device or "")
        if device.job not in (None, "localhost") or device.task or device.replica:
            raise InvalidArgumentError(f"{placed.name}: expected a local device, got {placed.device}; {_ONE_SESSION}")
