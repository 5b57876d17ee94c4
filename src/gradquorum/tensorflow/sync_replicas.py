"""TensorFlow 1's `SyncReplicasOptimizer` and its hook."""

from __future__ import annotations

import contextlib
import functools
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from typing import Any

import tensorflow as tf

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arrays import as_integer
from gradquorum.tensorflow.cluster.placement import is_in_cluster
from gradquorum.tensorflow.cluster.staging import Pairs
from gradquorum.tensorflow.replicas import AbstractReplica, ClusterReplica, SessionReplica, Training


class SyncReplicasOptimizer(tf.compat.v1.train.Optimizer):  # type: ignore[misc]
    """Wraps an optimizer of TensorFlow 1 so that each update uses the mean of several replicas' gradients.

    If the variables are on devices of a cluster, each replica is a worker with its own graph and session. Otherwise the
    replicas are threads that share one session. They run the same training operation, or each that of its own
    `SyncReplicasOptimizer` for the same variables. In that case give the session the hooks of all optimizers, and make
    one of them the chief's.

    Gradients that come after their round is full are dropped. The mean of a sparse row is over the gradients that
    touched it, after summing the repeats within each.

    It differs from the class of TensorFlow 2.21 in these ways:

    * An update has exactly `replicas_to_aggregate` gradients, the same for all variables. In TensorFlow it has at least
      that many, and one can be late for only some variables.
    * `variable_averages` are updated before the replicas go on, not meanwhile.
    * When a hook stops the session, waiting replicas return and the chief's threads end. TensorFlow's may go on
      waiting.
    * Control dependencies around `minimize` hold for the replica only, not for the chief's update.

    In a cluster:

    * A server keeps each gradient until the update. TensorFlow's keeps only their sum.
    * `sync_rep_local_step` is the global step of the worker's token, as in TensorFlow. But staleness is judged by a
      count of rounds, so assigning to that variable has no effect.
    * Two optimizers that are built under one device have separate rounds, even for the same variables. All workers
      must build them in the same order.
    * An invalid id or shape raises `InvalidArgumentError` in that worker's run, and changes nothing.
    * The last gradient of a killed worker counts for all variables or for none. A new chief drops all earlier ones.
    * If a worker closes its monitored session, the others fill the rounds without it. When the chief ends the training,
      a run that would wait raises `OutOfRangeError`, which quietly ends the ``with`` block of a monitored session.
    * If a round does not fill for a minute, the chief logs how many gradients it has and needs (logger ``gradquorum``).
      Unless ``num_tokens=0``, the waiting workers then fill it.

    In one session:

    * There is no `sync_rep_local_step`. The training operation still returns the global step.
    * A `master`, and a session without the chief's hook, are refused with a `ValueError`.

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
        self._replica: AbstractReplica | None = None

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
            was handed out. After the chief has ended the training, it raises `tf.errors.OutOfRangeError`.

        Raises:
            ValueError: there is no graph, no gradient or no global step. The graph has not changed.
        """
        given = list(grads_and_vars)
        pairs = [(gradient, variable) for gradient, variable in given if gradient is not None]
        _check(pairs, global_step)
        num_tokens = max(self._num_replicas, self._num_required)
        build_update = functools.partial(self._build_update, given, global_step)
        training = Training(self.get_name(), pairs, global_step, self._num_required, num_tokens, build_update)
        devices = [global_step.device, *(each.device for pair in pairs for each in pair)]
        with global_step.graph.as_default():
            if any(map(is_in_cluster, devices)):
                self._replica = ClusterReplica(training)
            else:
                self._replica = SessionReplica(training)
            self.local_step_init_op = self._replica.initializer
            self.chief_init_op = self._replica.chief_initializer
            with training.own_scope(), tf.device(self._replica.step.device):
                v1 = tf.compat.v1
                self.ready_for_local_init_op = v1.report_uninitialized_variables(v1.global_variables())
                self.ready_for_local_init_op.mark_used()  # or TensorFlow logs an error if a program does without it
            return tf.identity(self._replica.step, name=name or self.get_name())

    def make_session_run_hook(self, is_chief: bool, num_tokens: int = -1) -> Any:
        """Return the hook that initializes this replica in a `MonitoredTrainingSession`.

        Args:
            is_chief: whether the hook also runs the updates. Exactly one replica is the chief.
            num_tokens: as for `get_init_tokens_op`.
        """
        if is_chief and self._replica is not None:
            self._replica.chief_runner()  # the hooks of other replicas may begin first, and look for a chief
        return _Hook(self, is_chief, num_tokens)

    def get_chief_queue_runner(self) -> Any:
        """Return the `QueueRunner` that runs the updates, for programs without the hook.

        Raises:
            ValueError: `apply_gradients` has not been called.
        """
        return self._require_built("get_chief_queue_runner").chief_runner()

    def get_init_tokens_op(self, num_tokens: int = -1) -> Any:
        """Return the operation that hands out the first tokens, for programs without the hook.

        Args:
            num_tokens: number of runs that return without waiting for an update; -1 means `replicas_to_aggregate`.

        Raises:
            ValueError: `apply_gradients` has not been called, or with so few tokens the first round cannot fill.
        """
        replica = self._require_built("get_init_tokens_op")
        number = as_integer("num_tokens", num_tokens)
        if number == -1:
            number = self._num_required
        needed = self._num_required - self._num_replicas
        if number < needed:
            raise InvalidArgumentError(
                f"num_tokens: expected at least {needed} (replicas_to_aggregate - total_num_replicas), or the first "
                f"round cannot fill; got {number}"
            )
        return replica.first_tokens(max(number, 0))

    def get_slot(self, *args: Any, **kwargs: Any) -> Any:
        """Return a slot of the wrapped optimizer."""
        return self._opt.get_slot(*args, **kwargs)

    def get_slot_names(self, *args: Any, **kwargs: Any) -> Any:
        """Return the names of the wrapped optimizer's slots."""
        return self._opt.get_slot_names(*args, **kwargs)

    def variables(self) -> Any:
        """Return the variables of the wrapped optimizer."""
        return self._opt.variables()

    def _build_update(
        self, given: Pairs, global_step: tf.Variable, means: dict[str, tf.Tensor | tf.IndexedSlices]
    ) -> tf.Operation:
        with tf.compat.v1.name_scope(""):  # checkpoints have the slots by these names
            merged = [(None if gradient is None else means[variable.name], variable) for gradient, variable in given]
            with _without_summing_repeats(self._opt):
                update = self._opt.apply_gradients(merged, global_step)
            if self._averages is not None:
                with tf.control_dependencies([update]):
                    update = self._build_averages()
        return update

    def _build_averages(self) -> tf.Operation:
        """Average each variable on its own device. Another would get all its values, and maybe before the update."""
        averaged = self._averaged
        if averaged is None:
            averaged = tf.compat.v1.trainable_variables()
        by_device = defaultdict(list)
        for each in averaged:
            by_device[each.device if isinstance(each, tf.Variable) else ""].append(each)
        updates = []
        for device, own in by_device.items():
            with tf.device(device):
                updates.append(self._averages.apply(own))
        return tf.group(updates)

    def _require_built(self, what: str) -> AbstractReplica:
        if self._replica is None:
            raise InvalidArgumentError(f"{what}: expected a call of minimize or apply_gradients first, got none")
        return self._replica


class _Hook(tf.compat.v1.train.SessionRunHook):  # type: ignore[misc]
    """Initializes a replica, and leaves the rest to the hook of its form. It may be made before that form is known."""

    def __init__(self, optimizer: SyncReplicasOptimizer, is_chief: bool, num_tokens: int) -> None:
        self._optimizer = optimizer
        self._is_chief = is_chief
        self._num_tokens = num_tokens

    def begin(self) -> None:
        self._replica = self._optimizer._require_built("the hook")  # noqa: SLF001  # of the class that made this hook
        if self._is_chief:
            self._initializers = [self._optimizer.chief_init_op, self._optimizer.get_init_tokens_op(self._num_tokens)]
        else:
            self._initializers = [self._optimizer.local_step_init_op]
        self._inner = self._replica.hook(self._is_chief)

    def after_create_session(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator) -> None:
        self._replica.check_master(tf.compat.as_str(session.sess_str or ""))
        missing = [name.decode() for name in session.run(self._optimizer.ready_for_local_init_op)]
        if missing:
            raise RuntimeError(f"expected initialized variables, but these are not: {', '.join(missing)}")
        for initializer in self._initializers:
            session.run(initializer)
        self._inner.after_create_session(session, coord)

    def before_run(self, run_context: tf.compat.v1.train.SessionRunContext) -> None:
        self._inner.before_run(run_context)

    def end(self, session: tf.compat.v1.Session) -> None:
        self._inner.end(session)


def _as_count(name: str, value: object) -> int:
    count = as_integer(name, value)
    if count < 1:
        raise InvalidArgumentError(f"{name}: expected at least 1, got {count}")
    return count


def _check(pairs: Pairs, global_step: Any) -> None:
    """Refuse the arguments of `apply_gradients` unless a session can train with them."""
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


@contextlib.contextmanager
def _without_summing_repeats(optimizer: tf.compat.v1.train.Optimizer) -> Iterator[None]:
    """Skip the pass in which the base class sums repeated ids, since a mean has none."""
    base = tf.compat.v1.train.Optimizer
    with contextlib.ExitStack() as undo:
        # A wrapper or an override could change the ids first.
        if getattr(optimizer.apply_gradients, "__func__", None) is base.apply_gradients:
            for name in "_apply_sparse", "_resource_apply_sparse":
                summing = f"{name}_duplicate_indices"
                if getattr(getattr(optimizer, summing), "__func__", None) is getattr(base, summing):
                    vars(optimizer)[summing] = getattr(optimizer, name)
                    undo.callback(vars(optimizer).pop, summing)
        yield
