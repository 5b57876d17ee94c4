"""The graph of a `SyncReplicasOptimizer` whose replicas are threads that share one session.

Rounds are numbered from 0 in each session. A replica's step goes like this:

1. It reads its *local round*, the number of the round for which it computes gradients.
2. It locks a mutex. If that round is not full yet, the replica applies its gradients to the accumulators, one for each
   variable, and adds an element to the *arrivals* queue. The mutex ensures that a step's gradients are accepted for
   all variables or for none.
3. It waits for a token, which holds the replica's next local round.

The chief waits for the arrivals, takes the means, updates the variables and enqueues tokens.
All waiting happens on queues, so closing the queues unblocks every thread.

Without backup replicas or spare tokens, the rounds alternate between two token queues. With one queue, a fast replica's
next step could take the token of a slow one, which would then be left with steps that fill no round.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable

import tensorflow as tf

from gradquorum.tensorflow.backend import AbstractBackend, set_static_shapes
from gradquorum.tensorflow.optimizer.ops import local_variable, only_if, read_step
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
from gradquorum.tensorflow.session.dense import SessionDenseBackend
from gradquorum.tensorflow.session.sparse import sparse_backend

_COLLECTION = ("gradquorum/replica rounds",)  # The key is not a string, so graph exports skip this collection.


class SessionRound:
    """Builds the operations of the replicas and the chief. Use `open_round` to get an instance.

    Attributes:
        signature: describes the variables.
        settings: the quorum and the sparse reduction. Replicas with equal signatures and settings share this object.
        has_chief: whether the program has requested the chief's session hook or `QueueRunner` from the
            `SyncReplicasOptimizer`. The hook or the runner runs the updates in a background thread.
        sessions_with_chief: the sessions in which the chief's `QueueRunner` has been started.
        replicas: the replicas whose steps use this round.
        tokens: the current queue of tokens. Each holds a round number and the global step.
        count: the number of gradients that are waiting for the next update.
        initializer: resets the counts, the parity and each accumulator's round number to 0.
    """

    def __init__(self, spec: ReplicaSpec) -> None:
        self.signature = signature(spec.pairs)
        self.settings = spec.num_required, spec.sparse_reduction
        self.has_chief = False
        self.sessions_with_chief: weakref.WeakSet[tf.compat.v1.Session] = weakref.WeakSet()
        self.replicas: list[AbstractReplica] = []
        self.num_required = spec.num_required
        self._accumulators = {
            variable.name: _Accumulator(gradient, variable, spec.sparse_reduction) for gradient, variable in spec.pairs
        }
        self._mutex = tf.raw_ops.MutexV2()
        self._num_accepted = local_variable("num_accepted", 0, tf.int64)
        self._num_updates = local_variable("num_updates", 0, tf.int64)
        self._arrivals = tf.queue.FIFOQueue(-1, [tf.bool], [[]], name="arrivals")
        self._queues = [tf.queue.FIFOQueue(-1, [tf.int64, tf.int64], [[], []], name="tokens") for _ in range(2)]
        self._parity = local_variable("parity", 0, tf.int32)
        self._num_spares = local_variable("num_spares", 0, tf.int64)
        self.tokens = self._queue(self._parity.read_value())
        self.count = self._num_accepted.read_value() - self._num_updates.read_value() * self.num_required
        resets = [accumulator.reset() for accumulator in self._accumulators.values()]
        variables = self._num_accepted, self._num_updates, self._parity, self._num_spares
        self.initializer = tf.group(*(variable.initializer for variable in variables), *resets)

    def replica_step(self, pairs: Pairs, local_round: tf.Variable) -> tf.Tensor:
        """Build one step of a replica. Return the global step from the dequeued token."""
        # Read `local_round` without waiting for the gradients. Several threads may share one replica, so another thread
        # may advance `local_round` during the backward pass. A later read would make stale gradients look current.
        with tf.control_dependencies(None):
            round_ = local_round.read_value()
        gradients = tf.nest.flatten([gradient for gradient, _ in pairs], expand_composites=True)
        with tf.control_dependencies([round_, *(tensor for tensor in gradients if tensor is not None)]):
            parity = self._parity.read_value()  # Read it first, because this step may fill the round.
        with tf.control_dependencies([parity]):
            submitted = self._locked(lambda: self._submit(pairs, round_))
        with tf.control_dependencies([submitted]):
            next_round, global_step = self._queue(parity).dequeue()
        with tf.control_dependencies([next_round]):
            # Threads that share `local_round` write it in any order, so keep the highest round.
            advanced = self._locked(lambda: local_round.assign(tf.maximum(local_round.read_value(), next_round)))
        with tf.control_dependencies([advanced]):
            return tf.identity(global_step)

    def wait_for_quorum(self) -> tf.Tensor:
        """Build the chief's wait for a full round."""
        return self._arrivals.dequeue_many(self.num_required)

    def take(self) -> Means:
        """Build the operations that average a full round, and return the means by variable name."""
        return {name: accumulator.take(self.num_required) for name, accumulator in self._accumulators.items()}

    def publish(self, num_tokens: int, global_step: GlobalStep) -> tf.Operation:
        """Build the end of an update, which enqueues the tokens for the next round."""
        parity = self._parity.read_value()
        alternates = tf.equal(self._num_spares.read_value(), 0) & (num_tokens == self.num_required)
        with tf.control_dependencies([self._parity.assign(tf.where(alternates, 1 - parity, parity), read_value=False)]):
            counted = self._num_updates.assign_add(1, read_value=False)
        with tf.control_dependencies([counted]):
            return self._enqueue(self._queue(parity), num_tokens, global_step)

    def add_tokens(self, number: int, global_step: GlobalStep) -> tf.Operation:
        """Build an operation that enqueues `number` spare tokens. Both queues get them, as steps may wait on either."""
        with tf.control_dependencies([self._num_spares.assign_add(number, read_value=False)]):
            return tf.group([self._enqueue(queue, number, global_step) for queue in self._queues])

    def queue_runner(self, update: tf.Operation) -> tf.compat.v1.train.QueueRunner:
        """Return a runner that repeats `update`. On stopping, it closes the queues, which unblocks all threads."""
        with tf.control_dependencies([queue.close(cancel_pending_enqueues=True) for queue in self._queues]):
            close = self._arrivals.close(cancel_pending_enqueues=True)
        return _Runner(self._arrivals, update, close, self.sessions_with_chief)

    def _queue(self, parity: tf.Tensor) -> tf.queue.QueueBase:
        return tf.queue.QueueBase.from_list(parity, self._queues)

    def _enqueue(self, queue: tf.queue.QueueBase, number: int, global_step: GlobalStep) -> tf.Operation:
        steps = self._num_updates.read_value(), tf.cast(read_step(global_step), tf.int64)
        return queue.enqueue_many([tf.fill([number], step) for step in steps])

    def _submit(self, pairs: Pairs, round_: tf.Tensor) -> tf.Tensor:
        """Build the operations that add a step's gradients to round `round_`, unless that round is already full."""

        def add() -> tf.Operation:
            applies = [self._accumulators[variable.name].apply(gradient, round_) for gradient, variable in pairs]
            with tf.control_dependencies(applies):
                arrived = self._arrivals.enqueue(True)
            with tf.control_dependencies([arrived]):
                return self._num_accepted.assign_add(1, read_value=False)

        is_open = round_ >= self._num_accepted.read_value() // self.num_required
        return only_if(is_open & ~self._queues[0].is_closed(), add)

    def _locked(self, build: Callable[[], tf.Tensor]) -> tf.Operation:
        """Build operations that run under the mutex. The mutex is also released if the `Session.run` call fails."""
        lock = tf.raw_ops.MutexLock(mutex=self._mutex)
        with tf.control_dependencies([lock]):
            done = build()
        with tf.control_dependencies([done]):
            return tf.raw_ops.ConsumeMutexLock(mutex_lock=lock)


def rounds_of_variables(spec: ReplicaSpec) -> list[SessionRound]:
    """Return the graph's rounds for a replica's variables, whatever their settings."""
    wanted = signature(spec.pairs)
    return [round_ for round_ in spec.global_step.graph.get_collection(_COLLECTION) if round_.signature == wanted]


def open_round(spec: ReplicaSpec) -> SessionRound:
    """Return the graph's round for a replica's variables and settings, creating it if needed."""
    for round_ in rounds_of_variables(spec):
        if round_.settings == (spec.num_required, spec.sparse_reduction):
            return round_
    round_ = SessionRound(spec)
    spec.global_step.graph.add_to_collection(_COLLECTION, round_)
    return round_


class _Accumulator:
    """The sparse or dense accumulator of one variable."""

    def __init__(self, gradient: Gradient, variable: tf.Variable, sparse_reduction: SparseReduction) -> None:
        self._shape = variable.shape
        self._is_sparse = isinstance(gradient, tf.IndexedSlices)
        arguments = gradient.dtype.base_dtype, self._shape, None, "accumulator"
        if self._is_sparse:
            backend = sparse_backend(*arguments, sparse_reduction)
            backend.expose()  # `reset` bypasses the store.
            self._backend: AbstractBackend = backend
        else:
            self._backend = SessionDenseBackend(*arguments, "MEAN")

    def reset(self) -> tf.Operation:
        if not self._is_sparse:
            return self._backend.set_global_step(0, None)
        # This is a stock operation, so that it also runs in another process, where the hook then explains the mistake.
        return tf.raw_ops.AccumulatorSetGlobalStep(handle=self._backend.reference, new_global_step=0)

    def apply(self, gradient: Gradient, round_: tf.Tensor) -> tf.Operation:
        if self._is_sparse:
            return self._backend.apply((gradient.indices, gradient.values, gradient.dense_shape), round_, None)
        return self._backend.apply((gradient,), round_, None)

    def take(self, num_required: int) -> Gradient:
        mean = self._backend.take(num_required, None)
        if not self._is_sparse:
            return mean[0]
        set_static_shapes(mean, self._shape)
        indices, values, shape = mean
        return tf.IndexedSlices(values, indices, shape)


class _Runner(tf.compat.v1.train.QueueRunner):  # type: ignore[misc]
    """A queue runner that records the sessions for which it has created threads."""

    def __init__(
        self,
        queue: tf.queue.FIFOQueue,
        update: tf.Operation,
        close: tf.Operation,
        sessions: weakref.WeakSet[tf.compat.v1.Session],
    ) -> None:
        super().__init__(queue, [update], close, close, (tf.errors.OutOfRangeError, tf.errors.CancelledError))
        self._sessions = sessions

    def create_threads(
        self,
        sess: tf.compat.v1.Session,
        coord: tf.train.Coordinator | None = None,
        daemon: bool = False,
        start: bool = False,
    ) -> list[threading.Thread]:
        self._sessions.add(sess)
        return list(super().create_threads(sess, coord, daemon, start))
