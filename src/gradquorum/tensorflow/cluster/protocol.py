"""The graph of a `SyncReplicasOptimizer` whose workers are processes, any of which may die at any moment.

A worker's run goes like this:

1. It draws a random *ticket*, and stages its gradients under that ticket on the servers of their variables.
2. When all are there, it offers the ticket to the *gate*, an accumulator that drops tickets of earlier rounds. This one
   operation decides whether the run counts, for all variables.
3. It waits for a *token*, `[round, global step]`, which says for which round its next gradients are.

The chief takes tickets from the gate, updates the variables with their gradients, and hands out tokens. Nobody holds a
lock. Rounds have their own numbers, because the global step goes back at a restart, and two optimizers may share it.

No event leaves anybody hanging:

* A worker dies before step 2. Its ticket is never chosen, and the next update frees what it staged.
* It dies later. Its gradients are complete. It takes one token with it, and a backup has another.
* A worker starts, and reads the round without a token. One that leaves gives its token back.
* A new chief starts. It skips to a new round, empties the gate and fills up the queue. Old tokens count as new ones.
* A server dies while the chief waits. A thread of the chief asks each server every second, and gives the error to
  TensorFlow's coordinator.
* The training ends. Whoever gets a token of the end puts it back and raises. The queue of tokens is never closed,
  because it could then not serve a later chief.
"""

from __future__ import annotations

import enum
import hashlib
from collections import defaultdict
from collections.abc import Callable

import tensorflow as tf

from gradquorum.tensorflow.cluster.kernels import NEVER_STALE, SparseKernel
from gradquorum.tensorflow.cluster.placement import host_of, on_device
from gradquorum.tensorflow.cluster.staging import Pairs, StagingArea

_NO_TICKET = -1
"""Fills the gate in place of a run's ticket, to end a wait."""

_END = -1
"""The round of the tokens that the chief hands out when the training ends."""
_COLLECTION = ("gradquorum/cluster rounds",)  # not a string, so that it stays out of exported graphs


class _Field(enum.IntEnum):
    """The keys of the shared state. Only the chief writes it, and each field is 0 until then."""

    ROUND = 0
    """The round that the variables are ready for. Unlike the global step, it does not go back at a restart."""
    FIRST_ROUND = 1
    """The round with which the present chief began."""
    FIRST_STEP = 2
    """The global step with which it began."""
    HAS_BEGUN = 3
    HAS_ENDED = 4


class ClusterRound:
    """Builds the operations of one worker and of the chief. All but the gradients is on the global step's server.

    Args:
        pairs: this worker's gradients with their variables.
        global_step: the variable that each update increments.
        worker: this worker's device.
        num_required: number of gradients in an update.
        num_tokens: number of tokens after an update.

    Attributes:
        tokens: the queue of tokens.
        chosen: waits for a full round, and closes it. Its value is the tickets that the update uses.
    """

    def __init__(self, pairs: Pairs, global_step: tf.Variable, worker: str, num_required: int, num_tokens: int) -> None:
        self.num_required = num_required
        self.num_tokens = num_tokens
        self._global_step = global_step
        self._worker = host_of(worker)
        self._server = host_of(global_step.device)
        pairs = sorted(pairs, key=lambda pair: pair[1].name)
        name = _shared_name(pairs, num_required, worker)
        by_server = defaultdict(list)
        for gradient, variable in pairs:
            by_server[host_of(variable.device)].append((gradient, variable))
        self._areas = [StagingArea(device, own, f"{name}/{own[0][1].name}") for device, own in by_server.items()]
        with on_device(self._worker), tf.compat.v1.name_scope(""):
            self._local_step = _local_variable("sync_rep_local_step", 0, global_step.dtype.base_dtype)
            self._local_round = _local_variable("sync_rep_local_round", [0], tf.int64, use_resource=True)
        with on_device(self._server):
            self._state = tf.raw_ops.MutableHashTableV2(
                key_dtype=tf.int64, value_dtype=tf.int64, shared_name=f"{name}/state"
            )
            self._gate = SparseKernel(tf.float32, None, f"{name}/gate", "gate", "SUM")
            self.tokens = tf.queue.FIFOQueue(-1, tf.int64, [[2]], shared_name=f"{name}/tokens", name="tokens")
            # This queue is always empty. Once it is closed, it is the source of OutOfRangeError.
            self._end = tf.queue.FIFOQueue(1, tf.bool, [[]], shared_name=f"{name}/the_chief_has_ended_the_training")
            self.chosen = self._wait_for_quorum()

    # Workers

    def join(self) -> tf.Tensor:
        """Build a worker's start, which gives it a token of its own. It may come before the chief's."""
        with on_device(self._server):
            token = self._current_token()
        with on_device(self._worker):
            return self._set_local_step(token, self._local_round.assign(token[:1]).op)

    def replica_step(self) -> tf.Tensor:
        """Build one run of a worker; return the global step that its token has."""
        with on_device(self._worker):
            with tf.control_dependencies(None):
                round_ = self._local_round.read_value()[0]  # at once: other threads may advance the variable
            # The raw operation ignores the graph's seed, which all workers may share.
            ticket = tf.raw_ops.RandomUniformInt(
                shape=tf.constant([], tf.int32), minval=tf.constant(0, tf.int64), maxval=tf.int64.max
            )
            header = tf.stack([ticket, round_])
        # Each edge to a server is a message. So the header is one tensor, and only it has the caller's dependencies.
        with tf.control_dependencies(None):
            staged = []
            for area in self._areas:
                with on_device(area.device):
                    staged.append(area.put(tf.unstack(header)[0]))
            with on_device(self._server):
                ticket, round_ = tf.unstack(header)
                with tf.control_dependencies(staged):
                    offered = self._offer(ticket, round_)
                with tf.control_dependencies([offered]):
                    token = self._wait_for_token()
            with on_device(self._worker):
                advanced = self._local_round.scatter_max(tf.IndexedSlices(token[:1], tf.constant([0])))
                return self._set_local_step(token, advanced.op)

    def add_tokens(self, number: tf.Tensor | int) -> tf.Operation:
        """Build an operation that hands out tokens for the round that the variables are ready for."""
        with on_device(self._server):
            return self._enqueue(self._current_token(), number)

    # The chief

    def begin(self) -> tf.Operation:
        """Build the chief's start, for the moment when the variables have been initialized or restored."""
        with on_device(self._server):
            (has_begun,) = self._read(_Field.HAS_BEGUN)
            with tf.control_dependencies([_only_if(has_begun > 0, self._restart)]):
                return self._write({_Field.HAS_BEGUN: 1})

    def take(self) -> dict[str, tf.Tensor | tf.IndexedSlices]:
        """Build the mean gradients of the `chosen` tickets, by the names of their variables."""
        return {name: mean for area in self._areas for name, mean in area.take(self.chosen).items()}

    def publish(self) -> tf.Operation:
        """Build the end of an update, which opens the next round. `take` must have been built."""
        with on_device(self._server):
            (round_,) = self._read(_Field.ROUND)
            with tf.control_dependencies([area.cleared for area in self._areas]):
                opened = self._write({_Field.ROUND: round_ + 1})
            with tf.control_dependencies([opened]):
                return self.add_tokens(self.num_tokens)

    def progress(self) -> list[tf.Tensor]:
        """Build the open round's number, its global step, and the count of its gradients."""
        with on_device(self._server):
            return [*tf.unstack(self._current_token()), self._gate.num_accumulated()]

    def top_up(self, number: tf.Tensor | int) -> tf.Operation:
        """Build an operation that hands out as many tokens as the queue lacks of this number."""
        with on_device(self._server):
            return self.add_tokens(tf.maximum(number - self.tokens.size(), 0))

    def replace_tokens(self) -> tf.Operation:
        """Build an operation that hands out the tokens that the open round needs if no gradient is under way."""
        with on_device(self._server):
            return self.top_up(self.num_required - self._gate.num_accumulated())

    def interrupt(self) -> tf.Operation:
        """Build an operation that makes `chosen` raise `tf.errors.OutOfRangeError`. Only `begin` mends the gate."""
        with on_device(self._server), tf.control_dependencies([self._end.close(cancel_pending_enqueues=True)]):
            return tf.group([self._offer(_NO_TICKET, NEVER_STALE) for _ in range(self.num_required)])

    def end(self) -> tf.Operation:
        """Build the end of the training: a run that would wait for a token raises `tf.errors.OutOfRangeError`."""
        with on_device(self._server):
            ended = [self._end.close(cancel_pending_enqueues=True), self._write({_Field.HAS_ENDED: 1})]
            with tf.control_dependencies(ended):
                return self._enqueue(tf.constant([_END, 0], tf.int64), self.num_tokens)

    # Parts, which are built on the caller's device

    def _restart(self) -> tf.Operation:
        """Drop all gradients of an earlier chief's variables, and let the workers that waited for it go on."""
        (round_,) = self._read(_Field.ROUND)
        # If the earlier chief's machine vanished, its take still waits, and would be in front of ours.
        with tf.control_dependencies([self.interrupt()]):
            closed = self._gate.set_global_step(round_ + 1)
        with tf.control_dependencies([closed]):
            filled = self._offer(_NO_TICKET, NEVER_STALE)
        with tf.control_dependencies([filled]):
            emptied = self._gate.take_grad(1).indices
        with tf.control_dependencies([emptied]):
            first = round_ + 2  # the take has advanced the gate once more
            opened = self._write(
                {_Field.ROUND: first, _Field.FIRST_ROUND: first, _Field.FIRST_STEP: self._step(), _Field.HAS_ENDED: 0}
            )
        with tf.control_dependencies([opened]):
            return self.top_up(self.num_tokens)

    def _wait_for_quorum(self) -> tf.Tensor:
        # Tickets ascend, so `_NO_TICKET` is among the last ones only if there are too few others.
        tickets = self._gate.take_grad(self.num_required).indices[-self.num_required :]
        with tf.control_dependencies([_only_if(tf.equal(tickets[0], _NO_TICKET), self._end.dequeue)]):
            return tf.ensure_shape(tickets, [self.num_required])

    def _wait_for_token(self) -> tf.Tensor:
        token = self.tokens.dequeue()
        with tf.control_dependencies([token]):
            first_round, first_step, has_ended = self._read(_Field.FIRST_ROUND, _Field.FIRST_STEP, _Field.HAS_ENDED)

        def stop() -> tf.Tensor:
            with tf.control_dependencies([self.tokens.enqueue([token])]):  # it ends the next worker's wait, too
                return self._end.dequeue()

        with tf.control_dependencies([_only_if(tf.equal(token[0], _END) & (has_ended > 0), stop)]):
            # A queue cannot be emptied while others take from it, so an earlier chief's token counts as a first one.
            return tf.where(token[0] < first_round, tf.stack([first_round, first_step]), token)

    def _offer(self, ticket: tf.Tensor | int, round_: tf.Tensor | int) -> tf.Operation:
        return self._gate.apply_grad(tf.reshape(ticket, [1]), [0.0], local_step=round_)

    def _set_local_step(self, token: tf.Tensor, set_round: tf.Operation) -> tf.Tensor:
        # TensorFlow's graph optimizer would drop a control dependency of this slice, so the result has them all.
        step = tf.cast(token[1], self._local_step.dtype.base_dtype)
        with tf.control_dependencies([self._local_step.assign(step), set_round]):
            return tf.identity(step)

    def _enqueue(self, token: tf.Tensor, number: tf.Tensor | int) -> tf.Operation:
        return self.tokens.enqueue_many([tf.tile([token], [number, 1])])

    def _current_token(self) -> tf.Tensor:
        return tf.stack([*self._read(_Field.ROUND), self._step()])

    def _step(self) -> tf.Tensor:
        return tf.cast(self._global_step.read_value(), tf.int64)

    def _read(self, *fields: _Field) -> list[tf.Tensor]:
        """Read fields, all at one moment."""
        keys = tf.constant(fields, tf.int64)
        values = tf.raw_ops.LookupTableFindV2(table_handle=self._state, keys=keys, default_value=tf.zeros([], tf.int64))
        return list(tf.unstack(values, len(fields)))

    def _write(self, fields: dict[_Field, tf.Tensor | int]) -> tf.Operation:
        """Write fields, all at one moment."""
        keys = tf.constant(list(fields), tf.int64)
        values = tf.convert_to_tensor(list(fields.values()), tf.int64)
        return tf.raw_ops.LookupTableInsertV2(table_handle=self._state, keys=keys, values=values)


def _shared_name(pairs: Pairs, num_required: int, worker: str) -> str:
    """Return the name by which workers find their round. Two optimizers of one worker never have the same."""
    members = [
        (variable.name, str(variable.shape), gradient.dtype.name, isinstance(gradient, tf.IndexedSlices))
        for gradient, variable in pairs
    ]
    digest = hashlib.sha256(repr((num_required, members)).encode()).hexdigest()[:16]
    made = tf.compat.v1.get_collection_ref(_COLLECTION)
    made.append((digest, worker))
    return f"sync_replicas/{digest}/{made.count((digest, worker))}"


def _local_variable(name: str, value: object, dtype: tf.DType, *, use_resource: bool | None = None) -> tf.Variable:
    local = [tf.compat.v1.GraphKeys.LOCAL_VARIABLES]
    return tf.compat.v1.Variable(
        value, trainable=False, collections=local, name=name, dtype=dtype, use_resource=use_resource
    )


def _only_if(condition: tf.Tensor, build: Callable[[], tf.Operation | tf.Tensor]) -> tf.Tensor:
    """Build operations that run only if a condition holds. `tf.cond` would refuse the gate, which is a reference."""
    skipped, entered = tf.raw_ops.Switch(data=condition, pred=condition)
    with tf.control_dependencies([tf.identity(entered)]):  # of the value, not of the switch
        built = build()
    with tf.control_dependencies([built]):
        done = tf.identity(entered)
    return tf.raw_ops.Merge(inputs=[skipped, done])[0]
