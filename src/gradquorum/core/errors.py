"""The library's exceptions. Each derives from `GradQuorumError` and from the matching built-in exception.

An exception stores its details, such as counts and worker names, as attributes. The attributes survive pickling, so
exceptions can be sent between processes.
"""

import concurrent.futures
import reprlib
import sys
from typing import ClassVar

_MAX_SHOWN = 400
"""The most characters of a value that a message shows."""


def escaped(text: str) -> str:
    """Return the text as one printable line, with control characters written as in a string literal."""
    if text.isprintable():
        return text
    return "".join(character if character.isprintable() else ascii(character)[1:-1] for character in text)


def one_line(text: str, max_characters: int) -> str:
    """Return the start of the text as one printable line."""
    line = escaped(text[: max_characters + 1])
    return line if len(line) <= max_characters else line[: max_characters - 3] + "..."


class _BoundedRepr(reprlib.Repr):
    def __init__(self) -> None:
        super().__init__()
        self.maxlevel = 2
        self.maxlist = self.maxtuple = self.maxdict = 32
        self.maxstring = self.maxother = _MAX_SHOWN

    def repr_array(self, x: object, level: int) -> str:
        return self.repr_instance(x, level)  # The base class takes any class of this name for `array.array`.

    def repr_int(self, x: int, level: int) -> str:
        # Python does not convert a very large integer to decimal.
        return repr(x) if x.bit_length() <= 1024 else f"an integer of {x.bit_length()} bits"


def show(value: object) -> str:
    """Return a short, printable `repr` of a user's value for a message, however large or deeply nested the value is."""
    return one_line(_BoundedRepr().repr(value), _MAX_SHOWN)


class GradQuorumError(Exception):
    """The base class of all gradquorum errors."""

    _numbers: ClassVar[tuple[str, ...]] = ()
    """The names of the attributes that unpickling passes to the constructor as keyword arguments."""

    def __str__(self) -> str:
        # A message may quote a name or another error, whose control characters must not reach a terminal.
        return "\n".join(map(escaped, super().__str__().split("\n")))

    def __reduce__(self) -> tuple[object, ...]:
        # Exception.__reduce__ would drop the keyword arguments.
        return _rebuild, (type(self), self.args, self.__dict__)


def _rebuild(cls: type[GradQuorumError], args: tuple[object, ...], attributes: dict[str, object]) -> object:
    error = cls(*args, **{name: attributes[name] for name in cls._numbers})
    error.__dict__.update(attributes)
    return error


class InvalidArgumentError(GradQuorumError, ValueError):
    """An argument is invalid. Nothing has changed."""


class InvalidDTypeError(InvalidArgumentError, TypeError):
    """An array or an accumulator has the wrong dtype. Nothing has changed."""


class DeadlineExceededError(GradQuorumError, TimeoutError):
    """A blocking call timed out. Nothing has changed.

    Attributes:
        have: how far the wait got. For `take_grad`, it is the number of gradients accumulated. For `wait_published`,
            which waits until a step's parameters are ready, it is the latest ready step. For `wait_for_workers`, it is
            the number of workers present. For `apply_grad`, which waits for free memory, it is the number of bytes that
            the accumulator holds.
        need: the value that the call waited for, in the same unit as `have`. For `apply_grad`, it is the size of the
            gradient in bytes.
        step: the accumulator's global step; None unless a `take_grad` timed out.
        num_stale: the number of gradients dropped as stale in this step; None unless a `take_grad` timed out.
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
    """A blocking call was canceled, because the object that it waited on was closed. Nothing has changed."""


class ClosedError(GradQuorumError, RuntimeError):
    """The object, such as an accumulator, is closed or belongs to another process."""


class ParametersClosedError(ClosedError):
    """The `Parameters` are closed. A worker treats this error as a normal stop if the training run has ended."""


class UnsupportedSystemError(GradQuorumError):
    """This part of the library needs Linux, or a GPU. Nothing has changed."""


class CheckpointError(GradQuorumError, OSError):
    """An automatic save was rejected to protect the existing checkpoint.

    The save would have overwritten the checkpoint of another training run, or replaced finite values with NaNs. The
    checkpoint and the parameters are unchanged.
    """


class DivergedError(CheckpointError):
    """An automatic save would have replaced finite values with NaNs or infinities."""


class ResourceExhaustedError(GradQuorumError, MemoryError):
    """There is not enough memory for a gradient or a result. Nothing has changed, and no gradient is lost.

    Attributes:
        needed_bytes: the number of bytes that the gradient needs, or None if unknown.
        held_bytes: the number of bytes already held, or None.
        max_bytes: the accumulator's memory budget, or None if it has no budget.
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
    """Return the error for a process that has run out of file descriptors."""
    return ResourceExhaustedError(f"{who} can open no more files (ulimit -n): {error}; nothing has changed")


def describe_memory_error(error: MemoryError) -> str:
    """Return the error's message, or a generic one: Python's own `MemoryError` has no message."""
    return str(error) or "allocation failed"


def no_memory(error: MemoryError) -> ResourceExhaustedError:
    """Return the error for an `apply_grad` call that cannot allocate memory for its gradient."""
    return ResourceExhaustedError(
        f"no memory to keep the gradient: {describe_memory_error(error)}; nothing has changed"
    )


class UnavailableError(GradQuorumError, ConnectionError):
    """The call needs something that is gone: workers have left, or a connection broke.

    Attributes:
        outcome_known: False only if a connection broke and the call may have taken effect.
        live: the number of live workers, or None.
        needed: the number of gradients that the `take_grad` call required, or None.
        left: the names of the workers that have left.
        resend: the `(worker, sequence)` of each gradient that was accepted and then lost. `sequence` is the number that
            identifies a gradient among those of its worker. Send these gradients again; they are not dropped as
            duplicates. Only accumulators on Ray can lose gradients.
        num_lost: an upper bound on the number of lost gradients that had no sequence number.
        step: the step to which `Parameters` were rolled back after a shard died, or None.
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


class NoSuchNameError(InvalidArgumentError):
    """No open accumulator has a shared name."""


class AuthenticationError(UnavailableError):
    """A server is running, but this process lacks its key."""


class NoAnswerError(UnavailableError):
    """An actor on Ray is alive, but does not answer."""


class NoTablesError(UnavailableError):
    """No live chief has `Parameters` for a group."""


class GradientsLostError(UnavailableError):
    """A worker's gradients for `Parameters` were accepted and then lost. A `SyncReplicas` worker recomputes them."""


class ParametersLostError(UnavailableError):
    """Some table rows are lost. The process that created the `Parameters` reloads its checkpoint, if it has one."""


def parameters_lost() -> ParametersLostError:
    """Return the error for a call on `Parameters` that have lost rows."""
    return ParametersLostError(
        "the parameters are lost: a shard has died, or an update or a load was interrupted; load a checkpoint. If "
        "the group is closed, load it into new Parameters. While the group is open, Parameters with checkpoint= "
        "reload automatically"
    )


class StaleGradientWarning(UserWarning):
    """A gradient was dropped as stale, probably because its step was never set.

    Pass `local_step`, the step of the parameters that the gradient was computed on. It defaults to 0. If you use
    ``worker = acc.worker(name)``, call `worker.begin()` before you read the parameters. That call sets the step for
    you. Each accumulator warns once.

    A TensorFlow accumulator also warns if it drops many gradients in a row, as it can after `load_weights`.
    """


def level_of_caller() -> int:
    """Return the `stacklevel` that makes `warnings.warn` point at the first caller outside this library."""
    level, frame = 1, sys._getframe(1)  # noqa: TID251
    while frame.f_back is not None and frame.f_globals.get("__name__", "").startswith("gradquorum."):
        level, frame = level + 1, frame.f_back
    return level
