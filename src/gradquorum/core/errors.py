"""The errors of this library. Each is a `GradQuorumError` and also the matching built-in error.

Numbers that a program may want to act on are attributes. They survive pickling, because errors are sent between
processes.
"""

import concurrent.futures
import sys
from typing import ClassVar

__all__ = [
    "CancelledError",
    "CheckpointError",
    "ClosedError",
    "DeadlineExceededError",
    "GradQuorumError",
    "InvalidArgumentError",
    "InvalidDTypeError",
    "ResourceExhaustedError",
    "StaleGradientWarning",
    "UnavailableError",
    "UnsupportedSystemError",
]


class GradQuorumError(Exception):
    """Base class of all errors of this library."""

    _numbers: ClassVar[tuple[str, ...]] = ()
    """The attributes that its constructor takes by keyword."""

    def __reduce__(self) -> tuple[object, ...]:
        # Exception.__reduce__ would leave the keyword arguments out.
        return _rebuild, (type(self), self.args, self.__dict__)


def _rebuild(cls: type[GradQuorumError], args: tuple[object, ...], attributes: dict[str, object]) -> object:
    error = cls(*args, **{name: attributes[name] for name in cls._numbers})
    error.__dict__.update(attributes)
    return error


class InvalidArgumentError(GradQuorumError, ValueError):
    """An argument is invalid. Nothing has changed."""


class InvalidDTypeError(InvalidArgumentError, TypeError):
    """The dtype of an array or an accumulator does not fit. Nothing has changed."""


class DeadlineExceededError(GradQuorumError, TimeoutError):
    """A call did not finish waiting within its `timeout`. Nothing has changed.

    Attributes:
        have: gradients accumulated so far (`wait_published`: the published step; `wait_for_workers`: the workers that
            are there; apply: bytes held).
        need: gradients required (`wait_published`: the step waited for; `wait_for_workers`: workers; apply: bytes).
        step: the round's step; None except for a take.
        num_stale: gradients dropped as stale since the round began; None except for a take.
        missing: the workers that `SyncReplicas.run` has not heard from; empty for other calls.
    """

    _numbers = ("have", "need", "step", "num_stale")

    def __init__(
        self,
        message: str,
        *,
        have: int,
        need: int,
        step: int | None = None,
        num_stale: int | None = None,
        missing: tuple[int | str, ...] = (),
    ) -> None:
        super().__init__(message)
        self.have = have
        self.need = need
        self.step = step
        self.num_stale = num_stale
        self.missing = missing


class CancelledError(GradQuorumError, concurrent.futures.CancelledError):
    """A wait ended because what it waited for was closed. Nothing has changed."""


class ClosedError(GradQuorumError, RuntimeError):
    """The accumulator, group or worker handle is closed, or belongs to another process."""


class ParametersClosedError(ClosedError):
    """The parameters have been closed. A worker whose training has ended, too, takes that for its end."""


class UnsupportedSystemError(GradQuorumError):
    """This part of the library needs Linux. Nothing has changed."""


class CheckpointError(GradQuorumError, OSError):
    """An automatic save was refused: it would have replaced another training's checkpoint, or finite numbers by NaNs.

    The checkpoint is unchanged, and so are the parameters.
    """


class ResourceExhaustedError(GradQuorumError, MemoryError):
    """There is no memory for a gradient or a result. Nothing has changed, and nothing is lost.

    Attributes:
        needed_bytes: bytes that the gradient needs, or None if unknown.
        held_bytes: bytes that are held already, or None.
        max_bytes: the budget of the accumulator, or None if it has none.
    """

    _numbers = ("needed_bytes", "held_bytes", "max_bytes")

    def __init__(
        self,
        message: str,
        *,
        needed_bytes: int | None = None,
        held_bytes: int | None = None,
        max_bytes: int | None = None,
    ) -> None:
        super().__init__(message)
        self.needed_bytes = needed_bytes
        self.held_bytes = held_bytes
        self.max_bytes = max_bytes


def no_descriptor(who: str, error: BaseException) -> ResourceExhaustedError:
    """Return the error for a process that may open no more files."""
    return ResourceExhaustedError(f"{who} can open no more files (ulimit -n): {error}; nothing has changed")


def no_memory(error: MemoryError) -> ResourceExhaustedError:
    """Return the error of an apply that gets no memory for its gradient."""
    return ResourceExhaustedError(
        f"no memory to keep the gradient: {error or 'allocation failed'}; nothing has changed"
    )


class UnavailableError(GradQuorumError, ConnectionError):
    """Something that the call needs is gone: workers have left, or a connection broke.

    Attributes:
        outcome_known: False only if a connection broke and the call may have taken effect.
        live: number of workers still there, or None.
        needed: gradients that the take required, or None.
        left: names of the workers that have left.
        resend: worker and sequence of each accepted gradient that was lost. Send these again, and they count. Only
            rounds on Ray lose any.
        num_lost: number of lost gradients that were accepted without a sequence.
        step: the step to which `Parameters` have gone back after the death of a shard, or None.
    """

    _numbers = ("outcome_known", "live", "needed", "left")
    step: int | None = None

    def __init__(
        self,
        message: str,
        *,
        outcome_known: bool = True,
        live: int | None = None,
        needed: int | None = None,
        left: tuple[int | str, ...] = (),
        resend: tuple[tuple[int | str, int], ...] = (),
        num_lost: int = 0,
    ) -> None:
        super().__init__(message)
        self.outcome_known = outcome_known
        self.live = live
        self.needed = needed
        self.left = left
        self.resend = resend
        self.num_lost = num_lost


class GradientsLostError(UnavailableError):
    """A round with `Parameters` has lost a worker's gradients. A worker of a `SyncReplicas` computes them again."""


class ParametersLostError(UnavailableError):
    """A shard has no whole tables. Their maker restores them, if it has a checkpoint."""


def parameters_lost() -> ParametersLostError:
    """Return the error of a call on tables that are not whole."""
    return ParametersLostError(
        "the parameters are lost: a shard has died, or an update or a load was cut off; load a checkpoint, into new "
        "Parameters if their group is closed. While it is open, those with checkpoint= do so by themselves"
    )


class StaleGradientWarning(UserWarning):
    """A gradient was dropped as stale: its `local_step` was 0, the default, or its worker never called `begin`.

    It is issued once for each accumulator. Pass the step of the parameters as `local_step`, or call `worker.begin()`
    before you read them.
    """


def level_of_caller() -> int:
    """Return how many frames above the function that asks the library was called: what `warnings.warn` takes."""
    level, frame = 1, sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("gradquorum."):
        level, frame = level + 1, frame.f_back
    return level
