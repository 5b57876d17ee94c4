"""The common interface of the objects that accept gradients."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import Any

from gradquorum.api.loops import LoopWorker
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.specs import AccumulatorSpec, DenseSpec, SparseSpec
from gradquorum.core.values.receipts import ApplyReceipt


class AbstractReceiver:
    """The base class of accumulators, groups, and the worker objects that submit gradients to them.

    This class is not an `ABC`, because that would slow down `isinstance`.
    """

    _spec: AccumulatorSpec
    """The dtypes, shapes and options of the accumulator or group."""
    _member: SparseSpec | DenseSpec | None = None
    """The dtype and shape of an accumulator's single table. It is None for a group and for a group's workers."""

    @abstractmethod
    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        """Pass a gradient to the subclass's public method, such as `apply_grad`, which validates the gradient."""

    @abstractmethod
    def _current_worker(self) -> LoopWorker | None:
        """Return the worker's handle on whose behalf this thread would apply a gradient here, if there is one."""

    @abstractmethod
    def _set_barrier(self, barrier: Callable[[], None]) -> None:
        """Make the accumulator's workers call `barrier` before they begin a step or leave."""


def member_of(accumulator: object) -> SparseSpec | DenseSpec | None:
    """Return the dtype, shape and options of a plain accumulator or its worker. Return None for any other object."""
    return accumulator._member if isinstance(accumulator, AbstractReceiver) else None


def members_of(accumulator: object) -> Mapping[str, SparseSpec | DenseSpec]:
    """Return the dtype, shape and options of each member of an accumulator, group or worker, or else `{}`."""
    return accumulator._spec.members if isinstance(accumulator, AbstractReceiver) else {}


def current_worker(receiver: object) -> LoopWorker | None:
    """Return the worker on whose behalf this thread would apply a gradient to `receiver`, if there is one."""
    return receiver._current_worker() if isinstance(receiver, AbstractReceiver) else None


def offer(accumulator: object, gradient: object, options: Mapping[str, object]) -> ApplyReceipt:
    """Apply a gradient, given as one object, to an accumulator, a group, or a worker object.

    Raises:
        InvalidArgumentError: `accumulator` is none of these, or its apply method rejects the gradient. Nothing has
            changed.
    """
    if not isinstance(accumulator, AbstractReceiver):
        raise InvalidArgumentError(
            f"accumulator: expected an accumulator, a group or a worker handle, got {type(accumulator).__name__}"
        )
    if accumulator._member is not None and type(gradient) is not tuple and isinstance(gradient, Mapping):
        raise InvalidArgumentError(
            "accumulator: a mapping of gradients requires a group or a group's worker, got "
            f"{type(accumulator).__name__}; pass the gradient itself"
        )
    return accumulator._receive(gradient, **options)
