"""The part of a graph that the replicas of a `SyncReplicasOptimizer` share: accumulators, queues and counters.

Rounds are numbered from 0 in each session. A replica's run goes like this:

1. It reads its *local step*, the number of the round for which the variables were ready when the run began.
2. Under a mutex, its gradients are *admitted* if that round is still open: they go to the accumulators, and one entry
   goes to the queue of arrivals. The round closes with the last admission that it needs, so every variable gets the
   gradients of the same runs.
3. It waits for a *token*, which holds its next local step.

The chief waits for the arrivals, takes, updates the variables and hands out tokens. Everybody waits in queues and
nobody in a take, so closing the queues ends all waits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from gradquorum.tensorflow.accumulators import ConditionalAccumulator, SparseConditionalAccumulator
from gradquorum.tensorflow.cluster.staging import Pairs

_COLLECTION = ("gradquorum/replica rounds",)  # not a string, so that it stays out of exported graphs


class ReplicaRound:
    """Builds the operations of replicas and chief. Use `open_round` to get one.

    Attributes:
        key: the variables, kinds of gradients and quorum, by which replicas find their round.
        has_chief: whether a hook or a queue runner of a chief has been asked for.
        initializer: resets the counters and the accumulators' steps.
    """

    def __init__(self, pairs: Pairs, num_required: int) -> None:
        self.key = _key(pairs, num_required)
        self.has_chief = False
        self._num_required = num_required
        self._accumulators = {variable.name: _accumulator(gradient, variable) for gradient, variable in pairs}
        self._mutex = tf.raw_ops.MutexV2()
        self._num_admitted = local_counter("num_admitted")
        self._num_updates = local_counter("num_updates")
        self._arrivals = tf.queue.FIFOQueue(-1, [tf.bool], [[]], name="arrivals")
        self._tokens = tf.queue.FIFOQueue(-1, [tf.int64, tf.int64], [[], []], name="tokens")  # round, global step
        resets = [accumulator.set_global_step(0) for accumulator in self._accumulators.values()]
        self.initializer = tf.group(self._num_admitted.initializer, self._num_updates.initializer, *resets)

    def replica_step(self, pairs: Pairs, local_step: Any) -> Any:
        """Build one run of a replica; return the global step that its token has."""
        with tf.control_dependencies(None):
            step = local_step.read_value()  # at once: other threads that run this operation advance the variable
        gradients = tf.nest.flatten([gradient for gradient, _ in pairs], expand_composites=True)
        with tf.control_dependencies([step, *(tensor for tensor in gradients if tensor is not None)]):
            offered = self._locked(lambda: self._offer(pairs, step))
        with tf.control_dependencies([offered]):
            next_step, global_step = self._tokens.dequeue()
        with tf.control_dependencies([next_step]):  # never back, in whichever order threads get here
            advanced = self._locked(lambda: local_step.assign(tf.maximum(local_step.read_value(), next_step)))
        with tf.control_dependencies([advanced]):
            return tf.identity(global_step)

    def take(self) -> dict[str, Any]:
        """Build the chief's wait for a full round; return the mean gradients by the names of their variables."""
        with tf.control_dependencies([self._arrivals.dequeue_many(self._num_required)]):
            return {
                name: accumulator.take_indexed_slices_grad(self._num_required)
                if isinstance(accumulator, SparseConditionalAccumulator)
                else accumulator.take_grad(self._num_required)
                for name, accumulator in self._accumulators.items()
            }

    def publish(self, num_tokens: int, global_step: Any) -> Any:
        """Build the end of an update, which hands out the tokens for the next round."""
        with tf.control_dependencies([self._num_updates.assign_add(1, read_value=False)]):
            return self.add_tokens(num_tokens, global_step)

    def add_tokens(self, number: int, global_step: Any) -> Any:
        """Build an operation that hands out tokens for the round that the variables are ready for."""
        steps = self._num_updates.read_value(), tf.cast(global_step.read_value(), tf.int64)
        return self._tokens.enqueue_many([tf.fill([number], step) for step in steps])

    def queue_runner(self, update: Any) -> Any:
        """Return a runner that repeats `update`, and ends the waits of chief and replicas when it stops."""
        with tf.control_dependencies([self._tokens.close(cancel_pending_enqueues=True)]):
            close = self._arrivals.close(cancel_pending_enqueues=True)
        ends = tf.errors.OutOfRangeError, tf.errors.CancelledError
        return tf.compat.v1.train.QueueRunner(self._arrivals, [update], close, close, ends)

    def _offer(self, pairs: Pairs, step: Any) -> Any:
        """Build the admission of a run's gradients, which is skipped if they are stale."""
        is_open = step >= self._num_admitted.read_value() // self._num_required
        stale, fresh = tf.raw_ops.Switch(data=step, pred=is_open & ~self._tokens.is_closed())
        with tf.control_dependencies([tf.identity(fresh)]):  # of the value, not of the switch
            applies = [_apply(self._accumulators[variable.name], gradient, step) for gradient, variable in pairs]
        with tf.control_dependencies(applies):
            arrived = self._arrivals.enqueue(True)
        with tf.control_dependencies([arrived]):
            counted = self._num_admitted.assign_add(1, read_value=False)
        with tf.control_dependencies([counted]):
            admitted = tf.identity(step)
        return tf.raw_ops.Merge(inputs=[stale, admitted])[0]

    def _locked(self, build: Callable[[], Any]) -> Any:
        """Build operations that run under the mutex. A run that fails releases it, too."""
        lock = tf.raw_ops.MutexLock(mutex=self._mutex)
        with tf.control_dependencies([lock]):
            done = build()
        with tf.control_dependencies([done]):
            return tf.raw_ops.ConsumeMutexLock(mutex_lock=lock)


def open_round(pairs: Pairs, num_required: int) -> ReplicaRound:
    """Return the default graph's round for these variables, kinds of gradients and quorum; make it if there is none."""
    rounds: list[ReplicaRound] = tf.compat.v1.get_collection_ref(_COLLECTION)
    found = next((each for each in rounds if each.key == _key(pairs, num_required)), None)
    if found is None:
        rounds.append(found := ReplicaRound(pairs, num_required))
    return found


def local_counter(name: str) -> Any:
    """Return an int64 variable that stays out of checkpoints. It is a resource variable, so a read is a snapshot."""
    v1 = tf.compat.v1
    return v1.Variable(
        0, trainable=False, collections=[v1.GraphKeys.LOCAL_VARIABLES], name=name, dtype=tf.int64, use_resource=True
    )


def _key(pairs: Pairs, num_required: int) -> object:
    return num_required, {variable.name: isinstance(gradient, tf.IndexedSlices) for gradient, variable in pairs}


def _accumulator(gradient: Any, variable: Any) -> Any:
    kind = SparseConditionalAccumulator if isinstance(gradient, tf.IndexedSlices) else ConditionalAccumulator
    return kind(gradient.dtype.base_dtype, variable.shape, target="local")


def _apply(accumulator: Any, gradient: Any, step: Any) -> Any:
    if isinstance(gradient, tf.IndexedSlices):
        return accumulator.apply_indexed_slices_grad(gradient, step)
    return accumulator.apply_grad(gradient, step)
