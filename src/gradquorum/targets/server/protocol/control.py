"""Encoding of control operations and their results.

Each kind of operation is a class in `OPERATIONS`. A client sends the server the class's name and the field values, so a
new class needs no code here.

A field can hold a worker's name, which is any string or integer. msgpack rejects invalid Unicode and integers beyond
64 bits. So those integers, and all strings, are sent as bytes.
"""

from __future__ import annotations

import functools
import typing
from collections.abc import Callable, Iterable
from typing import Any, TypeVar

import msgspec

from gradquorum.core.accumulator.control import OPERATIONS, Operation
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.values.text import to_worker
from gradquorum.targets.server.protocol import messages as m

T = TypeVar("T")


def to_control(handle: int, operation: Operation[Any]) -> m.Control:
    """Return the request for an operation. `handle` tells the server which accumulator object made the call."""
    return m.Control(handle, type(operation).__name__, tuple(map(_encoded, msgspec.structs.astuple(operation))))


def _encoded(value: Any) -> Any:
    if isinstance(value, tuple):
        return to_positions(value)
    return to_worker(value) if _needs_bytes(value) else value


def to_positions(positions: Iterable[tuple[Worker, int]]) -> m.Positions:
    """Encode the positions of workers."""
    return tuple([(to_worker(worker), position) for worker, position in positions])


def _needs_bytes(value: object) -> bool:
    """Return whether `value` is a worker name that msgpack may be unable to represent."""
    return isinstance(value, str) or (isinstance(value, int) and not -(2**63) <= value < 2**63)


def from_control(message: m.Control, read_worker: Callable[[bytes], Worker]) -> Operation[Any]:
    """Decode the operation in a request, and validate its arguments against the operation's fields.

    Raises:
        InvalidArgumentError: there is no such operation.
        msgspec.ValidationError: the arguments do not match the fields.
    """
    kind = OPERATIONS.get(message.name)
    if kind is None:
        raise InvalidArgumentError(f"message: expected one of {sorted(OPERATIONS)}, got {message.name!r}")
    return msgspec.convert([_decoded(value, read_worker) for value in message.arguments], kind)


def _decoded(value: object, read_worker: Callable[[bytes], Worker]) -> object:
    if isinstance(value, tuple):
        return [(read_worker(worker), position) for worker, position in value]
    return read_worker(value) if isinstance(value, bytes) else value


def from_result(operation: Operation[T], reply: m.Result) -> T:
    """Decode the result of an operation."""
    result: T = msgspec.convert(reply.value, _result_type(type(operation).__name__))
    return result


@functools.cache
def _result_type(name: str) -> Any:
    return typing.get_type_hints(OPERATIONS[name].run)["return"]
