"""The graph of a `SyncReplicasOptimizer` whose workers are processes, any of which may die at any moment.

A worker's step goes like this:

1. It draws a ticket, and stages each gradient under that ticket, on the variable's server.
2. When all gradients are staged, it submits the ticket to the gate. This one operation decides for all variables
   whether the step counts.
3. It dequeues a token, `[round, global step]`, which says which round its next gradients belong to.

The chief takes tickets from the gate, updates the variables with those tickets' gradients, and enqueues tokens. Nobody
holds a lock. The global step cannot serve as the round number: restoring a checkpoint can lower it, and two optimizers
may share one global step.

As in `session/protocol.py`, the rounds alternate between a pair of token queues, unless there are backup workers or
spare tokens.

Failures are handled as follows:

* A worker dies before step 2. Its ticket is never taken, and the next update frees what it staged.
* A worker dies after step 2. Its gradients are complete, and still count. The token that it waited for is lost. Each
  update enqueues at least one token per worker, so training continues as long as the other workers make a quorum.
* A worker starts. It reads the current round number without dequeuing a token.
* A worker exits normally. It enqueues a token, to replace the last one that it dequeued and did not use.
* A worker opens its next session before the chief has begun the next job. That session ends with the current job, so
  the worker will be missing from a later one. When a round stalls, the chief raises if a worker is absent
  whose latest process has already trained in a session for each job. Only a chief that has itself ended the previous
  job does this. So a program that is run again waits for its workers, whatever its last run did.
* A new chief starts. It skips to a new round, and empties the gate. It must release the steps of earlier rounds, but
  cannot know how many there are, and a spare token would let a worker run ahead and lose its gradients. So there are
  two pairs of queues, which swap roles. The *current* pair starts empty. Steps of earlier rounds use the *retired*
  pair, and put their token back.
* A server dies while the chief waits. The chief pings each server every second, and passes the error to the
  session's `tf.train.Coordinator`.
* The chief fails. It records its error on the global step's server if it can, and its heartbeat stops. Workers log
  the error or the missing heartbeat.
* The training ends. The chief enqueues special end tokens, and a worker that gets one puts it back and raises. The
  token queues are never closed, because a later chief could not reopen them.
"""

from __future__ import annotations

import enum
import hashlib
import os
import secrets
from collections import defaultdict
from typing import NamedTuple

import tensorflow as tf

from gradquorum.tensorflow.cluster.kernels import NEVER_STALE, SparseKernel
from gradquorum.tensorflow.cluster.staging import StagingArea
from gradquorum.tensorflow.optimizer.ops import local_variable, only_if, read_step
from gradquorum.tensorflow.optimizer.replica import Means, Pairs, ReplicaSpec, SparseReduction, signature
from gradquorum.tensorflow.placement import host_of, on_device

_NO_TICKET = -1
"""A dummy ticket, without gradients. It is submitted to the gate to unblock a waiting `take_grad`."""
_RANDOM_BITS = 48
"""The number of random bits in a ticket. The 15 bits above them identify the worker."""
_END = -1
"""The round number in the tokens that end the training."""
_PRESENT = 2**63 - 1
"""Stands for the round in which a worker left, while its session is open."""
_TRAINING = _PRESENT - 1
"""Replaces `_PRESENT` once the session has submitted a step."""
_END_QUEUE = "the_chief_has_ended_the_training"
"""A queue name that doubles as a message. TensorFlow quotes the name in the error that ends the training."""
_NO_CHIEF = "SyncReplicasOptimizer: no chief ran the updates within chief_timeout, or the chief has no Coordinator. "
_SALT = secrets.randbits(63)
"""Tells apart processes that have the same process id, as in containers."""
_COLLECTION = ("gradquorum/cluster rounds",)  # Graph exports skip a collection whose key is not a string.


class _Field(enum.IntEnum):
    """The keys of the shared state. Each field is 0 until it is written."""

    ROUND = 0
    """The round for which workers now compute gradients. Unlike the global step, it never decreases at a restart."""
    FIRST_ROUND = 1
    """The round with which the current chief began."""
    FIRST_STEP = 2
    """The global step with which the current chief began."""
    NUM_REQUIRED = 3
    """The current chief's quorum. The quorums that the other workers were given have no effect."""
    HAS_ENDED = 4
    HAS_FAILED = 5
    HEARTBEAT = 6
    """The chief increments this every second while it runs the updates."""
    CURRENT_PAIR = 7
    """The index of the current pair of token queues, 0 or 1."""
    JOB_ROUND = 8
    """The round with which the current job began. A job lasts through restarts, until a chief ends the training."""
    NUM_EARLIER_JOBS = 9
    ENDED_BY = 10
    """The key of the process that last ended a job."""
    PARITY = 11
    """The index of the current queue within its pair, 0 or 1."""
    HAS_SPARES = 12


class Status(NamedTuple):
    """The state of the training, as tensors or as their fetched values."""

    round: tf.Tensor
    global_step: tf.Tensor
    num_gradients: tf.Tensor
    num_required: tf.Tensor
    first_round: tf.Tensor
    heartbeat: tf.Tensor
    has_failed: tf.Tensor
    failure: tf.Tensor


class ClusterRound:
    """Builds the operations of one worker and of the chief. The shared state is on the server of the global step.

    Args:
        spec: this worker's gradients, variables and settings.
        worker: this worker's device.

    Attributes:
        local_step: the global step of this worker's last token.
        tokens: the current token queue.
        chosen: the tickets that the update uses. Evaluating this tensor waits for a full round, and closes that round.
        failure: a placeholder for the message that `fail` records.
        fail: an operation that records the chief's failure. The record lasts until a new chief starts.
    """

    def __init__(self, spec: ReplicaSpec, worker: str) -> None:
        pairs, global_step = spec.pairs, spec.global_step
        self.num_required = spec.num_required
        self.num_tokens = spec.num_tokens
        self._global_step = global_step
        self._worker = host_of(worker)
        self._worker_key = _rank(worker)
        if tf.DeviceSpec.from_string(worker).task is None:  # Other workers may have the same device.
            self._worker_key = secrets.randbits(63)
        self._incarnation = _process_key() ^ self._worker_key
        self._server = host_of(global_step.device)
        self._name = name = _shared_name(pairs, worker)
        by_server = defaultdict(list)
        for gradient, variable in sorted(pairs, key=lambda pair: pair[1].name):
            by_server[host_of(variable.device)].append((gradient, variable))
        self._areas = [StagingArea(device, own, f"{name}/{own[0][1].name}") for device, own in by_server.items()]
        with on_device(self._server):
            self._state = _table(tf.int64, f"{name}/state")
            self._failures = _table(tf.string, f"{name}/failure")
            self._latest_incarnation = _table(tf.int64, f"{name}/incarnations")
            # These tables have an entry for each incarnation: one worker in one process.
            self._num_closed_sessions = _table(tf.int64, f"{name}/closed_sessions")
            self._left_in_round = _table(tf.int64, f"{name}/left_in_round")
            self._gate = self._open_gate()
            self._queues = [
                tf.queue.FIFOQueue(-1, tf.int64, [[2]], shared_name=f"{name}/tokens/{index}", name="tokens")
                for index in range(4)
            ]
            self.tokens = self._queue(*self._read(_Field.CURRENT_PAIR, _Field.PARITY))
            # This queue counts the workers that have left the current job.
            self._departures = tf.queue.FIFOQueue(-1, tf.bool, [[]], shared_name=f"{name}/departures")
            # This queue is always empty. Dequeuing from it after it is closed is how we raise OutOfRangeError.
            self._end = tf.queue.FIFOQueue(1, tf.bool, [[]], shared_name=f"{name}/{_END_QUEUE}")
            self.chosen = self._wait_for_quorum()
            self.failure = tf.compat.v1.placeholder(tf.string, [], "failure")
            self.fail = self._record_failure(self.failure)
            current_round = tf.stack(self._read(_Field.ROUND))
        with on_device(self._worker), tf.compat.v1.name_scope(spec.caller_scope):
            self.local_step = local_variable("sync_rep_local_step", 0, global_step.dtype.base_dtype)
            # The tf_slim library runs this variable's initializer concurrently with the operation from `self.join`.
            # So the two must assign the same value.
            self._local_round = local_variable("sync_rep_local_round", current_round, tf.int64)

    # Workers

    def join(self) -> tf.Tensor:
        """Build a worker's initializer, which reads the current round and global step. It may run before `begin`."""
        with on_device(self._server):
            recorded = [
                _insert(self._latest_incarnation, self._worker_key, self._incarnation),
                _insert(self._left_in_round, self._incarnation, _PRESENT),
            ]
            with tf.control_dependencies(recorded):
                token = tf.stack([*self._read(_Field.ROUND), self._step()])
        with on_device(self._worker):
            return self._set_local_step(token, self._local_round.assign(token[:1]).op)

    def replica_step(self, pairs: Pairs, worker: str) -> tf.Tensor:
        """Build one step of a worker, and return the global step of its token."""
        # Read the round number without waiting for the gradients. Other threads may run this operation too, and
        # advance `_local_round` while the gradients are computed. A later read would make stale gradients look current.
        with on_device(self._worker), tf.control_dependencies(None):
            round_ = self._local_round.read_value()[0]
        with on_device(host_of(worker)):
            header = tf.stack([_new_ticket(worker), round_])
        # Each graph edge to a server costs a network message, so the ticket and the round travel together in `header`.
        # Control dependencies are edges too. `header` already waits for the caller's dependencies, so clear them here.
        with tf.control_dependencies(None):
            staged = [area.put(header, pairs) for area in self._areas]
            with on_device(self._server):
                ticket, round_ = tf.unstack(header)
                with tf.control_dependencies(staged):
                    (parity,) = self._read(_Field.PARITY)  # Read it first, because this step may fill the round.
                with tf.control_dependencies([parity]):
                    submitted = self._submit(ticket, round_)
                    recorded = _insert(self._left_in_round, self._incarnation, _TRAINING)
                with tf.control_dependencies([submitted, recorded]):
                    token = self._wait_for_token(round_, parity)
            with on_device(self._worker):
                advanced = self._local_round.scatter_max(tf.IndexedSlices(token[:1], tf.constant([0])))
                return self._set_local_step(token, advanced.op)

    def leave(self) -> tf.Operation:
        """Build a worker's normal exit, which gives its token to the other workers of the same job."""
        with on_device(self._worker):
            round_ = self._local_round.read_value()[0]
        with on_device(self._server):
            job_round, num_earlier_jobs = self._read(_Field.JOB_ROUND, _Field.NUM_EARLIER_JOBS)
            is_current = round_ >= job_round
            key, counts = self._incarnation, self._num_closed_sessions
            # A process owes no session to the jobs before its first one.
            count = _find(counts, key, default=tf.where(is_current, num_earlier_jobs, num_earlier_jobs - 1))
            has_trained = tf.equal(_find(self._left_in_round, key), _TRAINING)
            with tf.control_dependencies([_insert(counts, key, count + tf.cast(has_trained, tf.int64))]):
                return tf.group(_insert(self._left_in_round, key, round_), self._depart(tf.cast(is_current, tf.int32)))

    def status(self) -> Status:
        """Build the reads of the training's state."""
        with on_device(self._server):
            fields = _Field.ROUND, _Field.NUM_REQUIRED, _Field.FIRST_ROUND, _Field.HEARTBEAT, _Field.HAS_FAILED
            round_, num_required, first_round, heartbeat, has_failed = self._read(*fields)
            with tf.control_dependencies([has_failed]):
                failure = self._read_failure()
            count = self._gate.num_accumulated()
            return Status(round_, self._step(), count, num_required, first_round, heartbeat, has_failed, failure)

    def abort(self) -> tf.Operation:
        """Build an operation that makes all waiting steps raise the failure that `fail` has recorded."""
        with on_device(self._server):
            (current,) = self._read(_Field.CURRENT_PAIR)
            return self._enqueue_in_pair(current, _end_token(), 1)

    def add_tokens(self, number: tf.Tensor | int) -> tf.Operation:
        """Build an operation that enqueues `number` spare tokens for the current round."""
        with on_device(self._server):
            recorded = only_if(tf.greater(number, 0), lambda: self._write({_Field.HAS_SPARES: 1}))
            with tf.control_dependencies([recorded]):
                round_, current = self._read(_Field.ROUND, _Field.CURRENT_PAIR)
                return self._enqueue_in_pair(current, tf.stack([round_, self._step()]), number)

    # The chief

    def begin(self) -> tf.Operation:
        """Build the chief's initializer, which must run after the variables have been initialized or restored."""
        with on_device(self._server):
            old_quorum, has_failed = self._read(_Field.NUM_REQUIRED, _Field.HAS_FAILED)
            with tf.control_dependencies([self._interrupt_earlier_chief(old_quorum)]):
                restarted = only_if(old_quorum + has_failed > 0, self._restart)
            with tf.control_dependencies([restarted]):
                return self._write({_Field.NUM_REQUIRED: self.num_required})

    def take(self, reduction: SparseReduction) -> Means:
        """Build the mean gradients of the `chosen` tickets, by the names of their variables."""
        return {name: mean for area in self._areas for name, mean in area.take(self.chosen, reduction).items()}

    def publish(self) -> tf.Operation:
        """Build the end of an update, which opens the next round. Call this after `take`."""
        with on_device(self._server):
            round_, parity, has_spares = self._read(_Field.ROUND, _Field.PARITY, _Field.HAS_SPARES)
            alternates = tf.equal(has_spares, 0) & (self.num_tokens == self.num_required)
            next_parity = tf.where(alternates, 1 - parity, parity)
            with tf.control_dependencies([area.cleared for area in self._areas]):
                opened = self._write({_Field.ROUND: round_ + 1, _Field.PARITY: next_parity})
                # The gate's own step counter must equal the round number. `take_grad` has already advanced the counter,
                # unless a new chief has started during the update.
                aligned = self._gate.set_global_step(round_ + 1)
            with tf.control_dependencies([opened, aligned]):
                round_, current = self._read(_Field.ROUND, _Field.CURRENT_PAIR)
                return _enqueue(self._queue(current, parity), tf.stack([round_, self._step()]), self.num_tokens)

    def heartbeat(self) -> tf.Operation:
        """Build an operation that tells the workers that the chief is alive."""
        with on_device(self._server):
            (count,) = self._read(_Field.HEARTBEAT)
            return self._write({_Field.HEARTBEAT: count + 1})

    def top_up(self, number: tf.Tensor | int) -> tf.Operation:
        """Build an operation that adds tokens until the queue holds `number` of them."""
        with on_device(self._server):
            return self.add_tokens(tf.maximum(number - self.tokens.size(), 0))

    def replace_tokens(self) -> tf.Operation:
        """Build an operation that refills the token queue, to one token for each gradient that the round lacks."""
        with on_device(self._server):
            return self.top_up(self.num_required - self._gate.num_accumulated())

    def count_early_workers(self) -> tf.Tensor:
        """Build the number of absent workers that have used up their session for this job."""
        with on_device(self._server):
            fields = self._read(_Field.JOB_ROUND, _Field.NUM_EARLIER_JOBS, _Field.ENDED_BY)
            job_round, num_earlier_jobs, ended_by = fields
            _, keys = tf.raw_ops.LookupTableExportV2(
                table_handle=self._latest_incarnation, Tkeys=tf.int64, Tvalues=tf.int64
            )
            counts = _find(self._num_closed_sessions, keys)
            is_early = (counts > num_earlier_jobs) & (_find(self._left_in_round, keys) < job_round)
            return tf.math.count_nonzero(is_early & tf.equal(ended_by, _process_key()))

    def interrupt(self) -> tf.Operation:
        """Build an operation that makes `chosen` raise `tf.errors.OutOfRangeError`, by submitting dummy tickets.

        The dummy tickets disturb the gate, so training can resume only after `begin` has reset it.
        """
        with on_device(self._server), tf.control_dependencies([self._end.close(cancel_pending_enqueues=True)]):
            return tf.group([self._submit(_NO_TICKET, NEVER_STALE) for _ in range(self.num_required)])

    def is_interruption(self, error: tf.errors.OutOfRangeError) -> bool:
        """Return whether an error of the update comes from `interrupt`, and not from the wrapped optimizer."""
        return _END_QUEUE in error.message

    def end(self) -> tf.Operation:
        """Build an operation that ends the training. Steps that wait for a token then raise `OutOfRangeError`."""
        with on_device(self._server):
            recorded = self._write({_Field.HAS_ENDED: 1, _Field.ENDED_BY: _process_key()})
            with tf.control_dependencies([self._end.close(cancel_pending_enqueues=True), recorded]):
                (current,) = self._read(_Field.CURRENT_PAIR)
                return self._enqueue_in_pair(current, _end_token(), self.num_tokens)

    # Helpers, whose operations are placed on the caller's device

    def _depart(self, number: tf.Tensor) -> tf.Operation:
        with tf.control_dependencies([self._departures.enqueue_many([tf.fill([number], True)])]):
            return self.add_tokens(number)

    def _interrupt_earlier_chief(self, quorum: tf.Tensor) -> tf.Tensor:
        """Do as `interrupt` does, for a quorum that is known only at run time.

        If the earlier chief's machine vanished, its `take_grad` still waits, and would be served before ours.
        """

        def submit(count: tf.Tensor) -> tf.Tensor:
            # The gate's handle is a reference, which cannot be passed into a loop.
            with tf.compat.v1.container(tf.compat.as_str(self._gate.handle.op.get_attr("container"))):
                gate = self._open_gate()
            with tf.control_dependencies([gate.apply_grad([_NO_TICKET], [0.0], local_step=NEVER_STALE)]):
                return count - 1

        with tf.control_dependencies([self._end.close(cancel_pending_enqueues=True)]):
            return tf.compat.v1.while_loop(lambda count: count > 0, submit, [tf.reshape(quorum, [])])

    def _restart(self) -> tf.Operation:
        """Drop an earlier chief's gradients and tokens, and unblock the workers that waited for it."""
        fields = self._read(_Field.ROUND, _Field.CURRENT_PAIR, _Field.HAS_ENDED, _Field.JOB_ROUND)
        round_, retired, has_ended, job_round = fields
        with tf.control_dependencies([self._gate.set_global_step(round_ + 1)]):
            filled = self._submit(_NO_TICKET, NEVER_STALE)  # This keeps the next `take_grad` from blocking.
        with tf.control_dependencies([filled]):
            emptied = [
                self._gate.take_grad(1).indices,
                *(_drain(self._queue(1 - retired, parity)) for parity in range(2)),
                only_if(has_ended > 0, lambda: _drain(self._departures)),
            ]
        with tf.control_dependencies(emptied):
            first = round_ + 2  # `take_grad` has advanced the gate once more.
            start = {
                _Field.ROUND: first,
                _Field.FIRST_ROUND: first,
                _Field.FIRST_STEP: self._step(),
                _Field.JOB_ROUND: tf.where(has_ended > 0, first, job_round),
                _Field.CURRENT_PAIR: 1 - retired,
                _Field.HAS_SPARES: 0,
                _Field.NUM_EARLIER_JOBS: self._read(_Field.NUM_EARLIER_JOBS)[0] + has_ended,
            }
            opened = self._write(start | {_Field.HAS_ENDED: 0, _Field.HAS_FAILED: 0, _Field.HEARTBEAT: 0})
            # Setting the gate's step again keeps it equal to the round if two chiefs start at once.
            aligned = self._gate.set_global_step(first)
        with tf.control_dependencies([opened, aligned]):
            released = self._enqueue_in_pair(retired, tf.stack([round_, self._step()]), self.num_tokens)
            # The remaining workers still need the tokens of those that have left.
            return tf.group(released, self.add_tokens(self._departures.size()))

    def _wait_for_quorum(self) -> tf.Tensor:
        # A ticket is the index of a dummy sparse gradient, and the gate returns the indices sorted. So `_NO_TICKET`
        # (-1) comes first, and is in this slice only if there are too few real tickets.
        tickets = self._gate.take_grad(self.num_required).indices[-self.num_required :]
        with tf.control_dependencies([only_if(tf.equal(tickets[0], _NO_TICKET), self._end.dequeue)]):
            return tf.ensure_shape(tickets, [self.num_required])

    def _wait_for_token(self, round_: tf.Tensor, parity: tf.Tensor) -> tf.Tensor:
        """Dequeue the token for a step that has submitted gradients for `round_`."""
        first_round, current = self._read(_Field.FIRST_ROUND, _Field.CURRENT_PAIR)
        queue = self._queue(tf.where(round_ < first_round, 1 - current, current), parity)
        token = queue.dequeue()
        with tf.control_dependencies([token]):  # A new chief may have started during the wait.
            fields = self._read(_Field.FIRST_ROUND, _Field.FIRST_STEP, _Field.HAS_ENDED, _Field.HAS_FAILED)
        first_round, first_step, has_ended, has_failed = fields
        must_stop = tf.equal(token[0], _END) & (has_ended + has_failed > 0)

        def stop() -> tf.Tensor:
            message = _NO_CHIEF + self._read_failure()
            with tf.control_dependencies([tf.raw_ops.Assert(condition=has_ended > 0, data=[message])]):
                return self._end.dequeue()

        # A token that is put back ends the next worker's wait, too.
        with tf.control_dependencies([only_if(must_stop | (round_ < first_round), lambda: queue.enqueue([token]))]):
            checked = only_if(must_stop, stop)
        with tf.control_dependencies([checked]):
            # A token from the retired pair stands for the current chief's first round and step.
            return tf.where(token[0] < first_round, tf.stack([first_round, first_step]), token)

    def _open_gate(self) -> SparseKernel:
        return SparseKernel(tf.float32, None, f"{self._name}/gate", "gate", "SUM")

    def _submit(self, ticket: tf.Tensor | int, round_: tf.Tensor | int) -> tf.Operation:
        return self._gate.apply_grad(tf.reshape(ticket, [1]), [0.0], local_step=round_)

    def _record_failure(self, message: tf.Tensor) -> tf.Operation:
        key = tf.constant(0, tf.int64)
        stored = tf.raw_ops.LookupTableInsertV2(table_handle=self._failures, keys=key, values=message)
        with tf.control_dependencies([stored]):
            return self._write({_Field.HAS_FAILED: 1})

    def _read_failure(self) -> tf.Tensor:
        key = tf.constant(0, tf.int64)
        return tf.raw_ops.LookupTableFindV2(table_handle=self._failures, keys=key, default_value="")

    def _set_local_step(self, token: tf.Tensor, set_round: tf.Operation) -> tf.Tensor:
        # TensorFlow's graph optimizer would drop control dependencies on this slice, so they go on the identity.
        step = tf.cast(token[1], self.local_step.dtype.base_dtype)
        with tf.control_dependencies([self.local_step.assign(step), set_round]):
            return tf.identity(step)

    def _queue(self, pair: tf.Tensor, parity: tf.Tensor | int) -> tf.queue.QueueBase:
        return tf.queue.QueueBase.from_list(2 * pair + parity, self._queues)

    def _enqueue_in_pair(self, pair: tf.Tensor, token: tf.Tensor, number: tf.Tensor | int) -> tf.Operation:
        """Enqueue `number` tokens in both queues of a pair, as steps may wait on either."""
        return tf.group([_enqueue(self._queue(pair, parity), token, number) for parity in range(2)])

    def _step(self) -> tf.Tensor:
        return tf.cast(read_step(self._global_step), tf.int64)

    def _read(self, *fields: _Field) -> list[tf.Tensor]:
        """Read fields atomically."""
        return list(tf.unstack(_find(self._state, fields), len(fields)))

    def _write(self, fields: dict[_Field, tf.Tensor | int]) -> tf.Operation:
        """Write fields atomically."""
        return _insert(self._state, list(fields), list(fields.values()))


def _shared_name(pairs: Pairs, worker: str) -> str:
    """Return the prefix of the shared names by which all workers find the same resources on the servers.

    The prefix ends in a counter, so two optimizers of one worker never share resources.
    """
    digest = hashlib.sha256(repr(signature(pairs)).encode()).hexdigest()[:16]
    made = tf.compat.v1.get_collection_ref(_COLLECTION)
    made.append((digest, worker))
    return f"sync_replicas/{digest}/{made.count((digest, worker))}"


def _end_token() -> tf.Tensor:
    return tf.constant([_END, 0], tf.int64)


def _enqueue(queue: tf.queue.QueueBase, token: tf.Tensor, number: tf.Tensor | int) -> tf.Operation:
    return queue.enqueue_many([tf.tile([token], [number, 1])])


def _drain(queue: tf.queue.QueueBase) -> tf.Tensor:
    """Empty a queue. This would block if someone else removed an element meanwhile, and did not put it back."""
    return queue.dequeue_many(queue.size())


def _table(value_dtype: tf.DType, shared_name: str) -> tf.Tensor:
    return tf.raw_ops.MutableHashTableV2(key_dtype=tf.int64, value_dtype=value_dtype, shared_name=shared_name)


def _find(table: tf.Tensor, keys: object, default: tf.Tensor | int = 0) -> tf.Tensor:
    keys, default = tf.convert_to_tensor(keys, tf.int64), tf.convert_to_tensor(default, tf.int64)
    return tf.raw_ops.LookupTableFindV2(table_handle=table, keys=keys, default_value=default)


def _insert(table: tf.Tensor, keys: object, values: object) -> tf.Operation:
    keys, values = tf.convert_to_tensor(keys, tf.int64), tf.convert_to_tensor(values, tf.int64)
    return tf.raw_ops.LookupTableInsertV2(table_handle=table, keys=keys, values=values)


def _process_key() -> int:
    """Return a number that tells this process from all others in the cluster, including its forks."""
    return _SALT ^ (os.getpid() << 24)  # The low bits are left for a rank.


def _rank(worker: str) -> int:
    device = tf.DeviceSpec.from_string(worker)
    return int(2 * (device.task or 0) + (device.job == "worker"))  # An Estimator's chief is task 0 of another job.


def _new_ticket(worker: str) -> tf.Tensor:
    """Build a unique id for one step.

    Gradients are summed in ticket order. The high bits hold the worker's rank, which makes that order reproducible.
    The low bits are random. The random operation ignores the graph's seed, and works even in deterministic mode.
    """
    random = tf.raw_ops.NonDeterministicInts(shape=tf.constant([], tf.int32), dtype=tf.int64)
    return tf.bitwise.bitwise_and(random, 2**_RANDOM_BITS - 1) + ((_rank(worker) % 2**15) << _RANDOM_BITS)
