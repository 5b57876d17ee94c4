"""The stand-in for a value that the chief cannot send to a worker.

Programs hold many values that no worker needs, such as an open log file. So such a value matters only once a worker
uses it. That step then runs in the chief.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import NoReturn

from gradquorum.core.errors import InvalidArgumentError

_OPERATORS = "add sub mul matmul truediv floordiv mod pow and or xor"
_USES = (
    "call getitem setitem delitem contains iter next len bool int float index array enter exit str format fspath "
    "eq ne lt le gt ge neg abs setattr reduce_ex"
)


class UnsentError(InvalidArgumentError):
    """A worker has used a value that it lacks."""


_last_message: str | None = None


def _raise(message: str) -> NoReturn:
    global _last_message
    _last_message = message
    raise UnsentError(message)


@contextlib.contextmanager
def noticing_uses() -> Iterator[None]:
    """Return a context manager that raises `UnsentError` again if the code inside has swallowed it."""
    global _last_message
    _last_message = None
    yield
    if _last_message is not None:
        raise UnsentError(_last_message)


class Unsent:
    """Raises `UnsentError` with a message on any use."""

    __slots__ = "__weakref__", "_message"
    _message: str

    def __init__(self, message: str) -> None:
        object.__setattr__(self, "_message", message)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):  # Libraries probe for such names, which is no use of the value.
            raise AttributeError(name)
        self._fail()

    @classmethod
    def __torch_function__(cls, function: object, types: object, args: object = (), kwargs: object = None) -> NoReturn:
        """Keep PyTorch's functions from raising a `TypeError` instead."""
        _raise("a tensor with an autograd graph, or a value that cannot be pickled")

    def __repr__(self) -> str:
        return f"<{self._message}>"

    def _fail(self, *arguments: object, **keywords: object) -> NoReturn:
        _raise(self._message)


for _name in *_USES.split(), *_OPERATORS.split(), *(f"r{name}" for name in _OPERATORS.split()):
    setattr(Unsent, f"__{_name}__", Unsent._fail)


def unpicklable(what: str, error: BaseException) -> str:
    """Return the message for a value that pickling has refused with `error`. `what` names the value."""
    return (
        f"{what}: cannot be pickled for another process: {type(error).__name__}: {error}. Remove the unpicklable part, "
        "or create it in the worker, for example from a file name"
    )
