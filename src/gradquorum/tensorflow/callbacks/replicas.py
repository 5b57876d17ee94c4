"""Lets a take inside `strategy.run` get the gradients of the replicas that are traced after it.

`MirroredStrategy` traces its replicas one by one into the same function. In program order, the later replicas' applies
come after the take, which would wait for them forever. Without that order, gradients would count in the wrong round.

So each such apply has two operations. The *offer* runs as soon as the gradient is computed, and the *commit* runs in
program order. A take that would otherwise wait applies the offers that it needs, and their commits then do nothing.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import threading
import weakref
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import tensorflow as tf

from gradquorum.api.base import AbstractAccumulator
from gradquorum.core.system.locks import new_lock
from gradquorum.core.values.text import printable
from gradquorum.tensorflow import _compat

REPORT_SECONDS = 10.0

_logger = logging.getLogger("gradquorum")
_runs: weakref.WeakKeyDictionary[tf.train.Coordinator, dict[int, _Offers]] = weakref.WeakKeyDictionary()
"""For each `strategy.run` that is being traced, the offers by the id of their accumulator."""


@contextlib.contextmanager
def taking_offers(accumulator: AbstractAccumulator[object], num_required: tf.Tensor) -> Iterator[None]:
    """Let the take that is built in this block use the gradients of later replicas, if there are any."""
    replica = _traced_replica()
    if replica is None and tf.inside_function() and tf.distribute.has_strategy():
        _compat.REPLICAS.check()
    if replica is None or replica.replica_id == replica.num_replicas - 1:
        yield
        return
    run = _runs.setdefault(replica.coordinator, {})
    if id(accumulator) not in run:
        run[id(accumulator)] = _Offers(accumulator, replica.graph, replica.replica_id)
    offers = run[id(accumulator)]
    tf.numpy_function(offers.begin_take, [num_required], [])
    yield
    tf.numpy_function(offers.end_take, [], [])


def build_apply(
    accumulator: object, apply: Callable[..., None], inputs: Sequence[tf.Tensor], name: str
) -> tf.Operation:
    """Build a call of `apply`, which a take of an earlier replica may bring forward."""
    replica = _traced_replica()
    offers = None if replica is None else _runs.get(replica.coordinator, {}).get(id(accumulator))
    if replica is None or offers is None or not offers.can_offer(replica.replica_id):
        return tf.numpy_function(apply, inputs, [], name=name)
    return offers.build(apply, inputs, name)


def _traced_replica() -> _compat.MirroredReplica | None:
    return _compat.mirrored_replica() if tf.inside_function() else None


class _Offers:
    """The offers to one accumulator in one `strategy.run`.

    Guarded by `_lock`: `_offered`, `_applied`, `_wanted` and `_timer`.
    """

    def __init__(self, accumulator: AbstractAccumulator[object], graph: tf.Graph, first_taker: int) -> None:
        self._acc = accumulator
        self._first_taker = first_taker
        self._lock = new_lock()
        self._numbers = itertools.count()
        self._offered: dict[int, Callable[[], None]] = {}
        self._applied: set[int] = set()
        self._wanted: tuple[int, int] | None = None
        """The quorum and the global step of the take that is under way."""
        self._timer: threading.Timer | None = None
        self._previous: tf.Operation | None = None
        """The operation that the next offer follows. It keeps the offers in order, and behind earlier runs."""
        if _compat.keeps_program_order(graph):
            with graph.as_default():
                self._previous = tf.numpy_function(self._reset, [], [])

    def can_offer(self, replica_id: int) -> bool:
        """Return whether a later replica is being traced, outside any conditional, loop or inner function."""
        if self._previous is None or self._previous.graph is not tf.compat.v1.get_default_graph():
            return False
        return replica_id > self._first_taker

    def build(self, apply: Callable[..., None], inputs: Sequence[tf.Tensor], name: str) -> tf.Operation:
        with tf.control_dependencies([self._previous]):
            number = tf.numpy_function(functools.partial(self._offer, apply), inputs, tf.int64)
        _compat.exempt_from_program_order(number.op)
        self._previous = number.op
        return tf.numpy_function(functools.partial(self._commit, apply), [number, *inputs], [], name=name)

    # Callbacks of `tf.numpy_function`

    def begin_take(self, num_required: np.int64) -> None:
        if np.ndim(num_required) or self._acc.num_undelivered:  # The take raises or returns at once.
            return
        with self._lock:
            self._wanted = int(num_required), self._acc.global_step
            self._apply_needed()
            if self._is_lacking() and self._timer is None:
                self._timer = threading.Timer(REPORT_SECONDS, self._report)
                self._timer.daemon = True
                self._timer.start()

    def end_take(self) -> None:
        with self._lock:
            if self._timer is not None:
                self._timer.cancel()
            self._wanted = self._timer = None

    def _reset(self) -> None:
        """Forget what an aborted call has left."""
        self.end_take()
        with self._lock:
            self._offered.clear()

    def _offer(self, apply: Callable[..., None], *gradient: object) -> np.int64:
        with self._lock:
            number = next(self._numbers)
            self._offered[number] = functools.partial(apply, *gradient)
            self._apply_needed()
        return np.int64(number)

    def _commit(self, apply: Callable[..., None], number: np.int64, *gradient: object) -> None:
        with self._lock:
            self._offered.pop(int(number), None)
            if int(number) in self._applied:
                self._applied.remove(int(number))
                return
        apply(*gradient)

    def _apply_needed(self) -> None:
        while self._offered and self._is_lacking():
            number = min(self._offered)
            self._offered.pop(number)()
            self._applied.add(number)

    def _is_lacking(self) -> bool:
        if self._wanted is None:
            return False
        quorum, step = self._wanted
        # The step is read last, because serving the take empties the accumulator and advances the step.
        return self._acc.num_accumulated() < quorum and self._acc.global_step == step

    def _report(self) -> None:
        _logger.warning(
            "%s: take_grad has waited for %.0f s inside strategy.run. Replicas run in program order, so it cannot get "
            "a later replica's gradient that is applied in a conditional, loop or inner function, or that depends on "
            "a stateful operation. Apply the gradients inside strategy.run, and call take_grad after strategy.run",
            printable(self._acc.name),
            REPORT_SECONDS,
        )
