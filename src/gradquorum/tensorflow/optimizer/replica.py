"""The interface between `SyncReplicasOptimizer` and its single-session and cluster implementations."""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import Literal, NamedTuple, TypeAlias

import tensorflow as tf

Gradient: TypeAlias = "tf.Tensor | tf.IndexedSlices"
GlobalStep: TypeAlias = "tf.Variable | tf.Tensor"
"""A variable, or the mutable tensor of a reference variable."""
Pairs = Sequence[tuple[Gradient, tf.Variable]]
"""Gradients with their variables. No gradient is None."""
Means = dict[str, Gradient]
"""The mean gradients of a round, by the names of their variables."""
SparseReduction = Literal["MEAN", "SUM", "MEAN_BY_COUNT"]


def signature(pairs: Pairs) -> tuple[tuple[str, str, str, bool], ...]:
    """Describe the variables and their gradients. Replicas can share a round only if their signatures are equal."""
    members = [
        (variable.name, str(variable.shape), gradient.dtype.base_dtype.name, isinstance(gradient, tf.IndexedSlices))
        for gradient, variable in pairs
    ]
    return tuple(sorted(members))


class ReplicaSpec(NamedTuple):
    """The arguments from which a replica is built."""

    name: str
    pairs: Pairs
    global_step: GlobalStep
    num_required: int
    num_tokens: int
    """The number of tokens that the chief enqueues after each update."""
    min_first_tokens: int
    """The fewest tokens with which the replicas can fill the first round."""
    caller_scope: str
    """Re-enters the name scope in which the program called `apply_gradients`. It is empty, or ends in a slash."""
    sparse_reduction: SparseReduction
    chief_timeout: float | None
    """In a cluster, the seconds that a step waits for a failed or missing chief. None waits forever."""
    build_update: Callable[[Means, tf.Tensor], tf.Operation]
    """Builds the update. It receives the mean gradients, and a tensor that is ready once the round is complete."""

    @contextlib.contextmanager
    def own_scope(self) -> Iterator[None]:
        """Build operations without the caller's device and control dependencies.

        Those dependencies may need a `feed_dict`, but the chief runs the updates in a background thread without one.
        """
        graph = self.global_step.graph
        with graph.as_default(), tf.control_dependencies(None), tf.device(None), tf.compat.v1.name_scope(self.name):
            yield


class Diagnosis(NamedTuple):
    """The likely reason why a training step is blocked."""

    reason: str
    is_urgent: bool = False
    """Whether to log the reason at once, instead of only after a long wait."""


class AbstractReplica(ABC):
    """The operations of one `SyncReplicasOptimizer` for one set of variables."""

    local_step: tf.Variable
    """The global step of the last token that this replica dequeued."""
    tokens: tf.queue.QueueBase
    initializer: tf.Operation | tf.Tensor
    chief_initializer: tf.Operation
    runner: tf.compat.v1.train.QueueRunner
    """Runs the updates on the chief."""

    @abstractmethod
    def build_step(self, pairs: Pairs) -> tf.Tensor:
        """Build a step that submits these gradients and waits for a token. Its value is the token's global step."""

    @abstractmethod
    def declare_chief(self) -> None:
        """Record that the program has asked for the chief's hook or queue runner."""

    @abstractmethod
    def first_tokens(self, number: int) -> tf.Operation:
        """Build the operation that enqueues the first tokens."""

    @abstractmethod
    def hook(self, is_chief: bool) -> tf.compat.v1.train.SessionRunHook:
        """Return this replica's session hook.

        Its `after_create_session` is called after the initializers have run and the first tokens have been enqueued.
        """

    @abstractmethod
    def diagnose(self, session: tf.compat.v1.Session, seconds: float) -> Diagnosis:
        """Explain why a step has been blocked for `seconds`. `watchdog.py` detects such steps."""

    def release(self, session: tf.compat.v1.Session) -> bool:
        """Let a blocked step return if its round can no longer fill. Return whether that was the case."""
        return False
