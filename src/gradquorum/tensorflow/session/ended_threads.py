"""Releases a step whose round cannot fill, because the threads that ran the other replicas have ended.

That happens when threads share a list of batches whose length is no multiple of the quorum.
"""

from __future__ import annotations

import contextlib
import threading
import weakref

import tensorflow as tf

from gradquorum.core.system.locks import new_lock
from gradquorum.tensorflow.optimizer.replica import ReplicaSpec
from gradquorum.tensorflow.optimizer.watchdog import QUERY_OPTIONS, replicas_of
from gradquorum.tensorflow.session.protocol import SessionRound


class StepThreads:
    """The threads that have run the steps of a round, in each session with the chief's hook."""

    def __init__(self, round_: SessionRound, spec: ReplicaSpec) -> None:
        self._round = round_
        self._num_needed = spec.num_required - spec.min_first_tokens
        self._one_token = round_.add_tokens(1, spec.global_step)
        self._num_tokens = round_.tokens.size()
        self._threads: weakref.WeakKeyDictionary[tf.compat.v1.Session, set[threading.Thread]]
        self._threads = weakref.WeakKeyDictionary()
        self._lock = new_lock()

    def record(self, run: tf.compat.v1.train.SessionRunContext) -> None:
        """Record the current thread, if this run has one of the round's steps."""
        session, thread = run.session, threading.current_thread()
        if thread in self._threads.get(session, ()):
            return
        replicas = replicas_of(session.graph, _operations_of(session.graph, run.original_args.fetches))
        if any(replica in self._round.replicas for replica in replicas):
            with self._lock:
                # If the program starts new threads, as for an epoch, successors of the ended ones may still come.
                alive = filter(threading.Thread.is_alive, self._threads.get(session, ()))
                self._threads[session] = {thread, *alive}

    def release(self, session: tf.compat.v1.Session) -> bool:
        """Let a waiting step return if too few threads are left. Return whether a token was added."""
        threads = self._threads.get(session, set())
        if not sum(thread.is_alive() for thread in threads) < self._num_needed <= len(threads):
            return False
        count, num_tokens = session.run([self._round.count, self._num_tokens], options=QUERY_OPTIONS)
        if num_tokens > 0 or not 0 < count < self._round.num_required:  # The step or the update is only slow.
            return False
        session.run(self._one_token, options=QUERY_OPTIONS)
        return True


def _operations_of(graph: tf.Graph, fetches: object) -> list[tf.Operation]:
    operations = []
    for fetch in tf.nest.flatten(fetches):
        with contextlib.suppress(TypeError, ValueError, KeyError):  # The session accepts more kinds, or will raise.
            element = graph.as_graph_element(fetch)
            operations.append(element if isinstance(element, tf.Operation) else element.op)
    return operations
