"""Serialization of the messages between an accumulator server and its client processes.

This module also converts errors, specs and overviews to and from messages.
"""

from __future__ import annotations

import functools
import operator
from typing import Any

import msgspec
import numpy as np
from msgspec import Struct

from gradquorum.core import errors
from gradquorum.core.engine import available_engines
from gradquorum.core.errors import GradQuorumError, InvalidArgumentError, ResourceExhaustedError, describe_memory_error
from gradquorum.core.inputs.specs import AccumulatorSpec, DenseSpec, Options, SparseSpec
from gradquorum.core.inputs.staleness import deserialize_policy, serialize_policy
from gradquorum.core.values.text import from_text, from_worker, to_text, to_worker
from gradquorum.targets.channel import MAX_MESSAGE_BYTES
from gradquorum.targets.server.protocol import messages as m
from gradquorum.targets.status import AccumulatorStatus, Status

FROM_CLIENT = msgspec.msgpack.Decoder(functools.reduce(operator.or_, m.Request.__subclasses__()))
FROM_SERVER = msgspec.msgpack.Decoder(functools.reduce(operator.or_, m.Reply.__subclasses__()))
encode = msgspec.msgpack.Encoder().encode
_ALWAYS_VALID_BYTES = 1 << 14
"""A request up to this size cannot exceed any limit, so it is sent without validation."""
_MAX_CHARACTERS = m.MAX_TEXT_BYTES // 4  # A character takes up to four bytes in UTF-8.

_ERRORS: dict[str, type[GradQuorumError]] = {
    name: found
    for name, found in vars(errors).items()
    if isinstance(found, type) and issubclass(found, GradQuorumError)
}


def encode_request(message: Struct) -> bytes:
    """Encode a request and check its size, because the server disconnects a client whose request is too large.

    Raises:
        InvalidArgumentError: the request or one of its fields is too long.
    """
    data = encode(message)
    if len(data) > _ALWAYS_VALID_BYTES:
        try:
            if len(data) > MAX_MESSAGE_BYTES:
                raise msgspec.ValidationError(f"{len(data)} bytes")
            FROM_CLIENT.decode(data)
        except msgspec.ValidationError as error:
            raise InvalidArgumentError(
                f"{type(message).__name__}: the request is too large ({error}), so nothing was sent to the server. It "
                f"may have at most {m.MAX_TEXT_BYTES} bytes per name or worker, at most {m.MAX_MEMBERS} members, and "
                f"at most {MAX_MESSAGE_BYTES} bytes in total; use shorter names, or several groups"
            ) from None
    return data


# Errors. Only this library's error classes are sent, and they are identified by name.


def to_failure(error: BaseException) -> m.Failure:
    """Encode an error. An exception that is not a `GradQuorumError` is first converted to one."""
    if not isinstance(error, GradQuorumError):
        if isinstance(error, MemoryError):
            error = ResourceExhaustedError(f"the server is out of memory: {describe_memory_error(error)}")
        else:
            error = GradQuorumError(f"the server failed: {type(error).__name__}: {error}")
    name = next(cls.__name__ for cls in type(error).__mro__ if _ERRORS.get(cls.__name__) is cls)
    # `_numbers` names the attributes to send. One of them, `left`, lists departed workers and needs its own encoding.
    numbers = {what: getattr(error, what) for what in error._numbers if what != "left"}
    left = tuple(to_worker(worker) for worker in getattr(error, "left", ()))
    return m.Failure(name, to_text(str(error)[:_MAX_CHARACTERS]), numbers, left)


def to_error(failure: m.Failure) -> GradQuorumError:
    """Decode the result of `to_failure`."""
    cls = _ERRORS.get(failure.error, GradQuorumError)
    numbers: dict[str, Any] = {name: failure.numbers.get(name) for name in cls._numbers if name != "left"}
    if "left" in cls._numbers:
        numbers["left"] = tuple(from_worker(worker) for worker in failure.left)
    return cls(from_text(failure.message), **numbers)


# Specs


def to_spec(spec: AccumulatorSpec) -> m.Spec:
    """Encode an accumulator's spec.

    Raises:
        InvalidArgumentError: the policy for stale gradients (`staleness`) calls a user's function, which cannot be
            sent.
    """
    members = tuple(
        m.MemberSpec(
            to_text(name),
            "keyed" if member.keyed else isinstance(member, SparseSpec),
            to_text(member.dtype.name),
            member.shape,
            to_text(member.reduction_type),
        )
        for name, member in spec.members.items()
    )
    options = spec.options._asdict()
    staleness = serialize_policy(options.pop("staleness"))
    words = {name: value.name if isinstance(value, np.dtype) else value for name, value in options.items()}
    return m.Spec(to_text(spec.kind), members, words, staleness)


def from_spec(spec: m.Spec) -> AccumulatorSpec:
    """Decode a spec, and validate it like the spec of a local accumulator.

    Raises:
        InvalidArgumentError: the spec is invalid.
    """
    unknown = set(spec.options) - (set(Options._fields) - {"staleness"})
    if unknown:
        raise InvalidArgumentError(f"options: expected options that this release supports, got {sorted(unknown)}")
    if not spec.members:
        raise InvalidArgumentError("members: expected at least one")
    members: dict[str, SparseSpec | DenseSpec] = {}
    for member in spec.members:
        kind: Any = functools.partial(SparseSpec, keyed=member.sparse == "keyed") if member.sparse else DenseSpec
        reduction: Any = from_text(member.reduction_type)
        members[from_text(member.name)] = kind(from_text(member.dtype), member.shape, reduction)
    return AccumulatorSpec(
        from_text(spec.kind), members, Options(staleness=deserialize_policy(spec.staleness), **spec.options)
    )


def to_json(spec: AccumulatorSpec) -> str | None:
    """Encode a spec for a checkpoint. Return None if the policy for stale gradients calls a user's function."""
    try:
        return msgspec.json.encode(to_spec(spec)).decode()
    except InvalidArgumentError:
        return None


def from_json(text: str) -> AccumulatorSpec:
    """Decode the result of `to_json`.

    If the spec's engine is not installed, the default engine is used. All engines give bitwise identical results.

    Raises:
        InvalidArgumentError: `text` is not a valid spec.
    """
    try:
        spec = msgspec.json.decode(text, type=m.Spec)
        if spec.options.get("engine") not in available_engines():
            spec.options.pop("engine", None)
        return from_spec(spec)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise InvalidArgumentError(f"spec: not a valid accumulator spec: {error}") from error


# Overviews


def to_overviews(status: Status) -> m.Overviews:
    """Encode a server's status. The status contains an overview of each running accumulator."""
    accumulators = []
    for name, (overview, recording, num_failed_saves, save_error, _) in status.accumulators.items():
        workers, missing = tuple(map(to_worker, overview.workers)), tuple(map(to_worker, overview.missing))
        overview, error = overview._replace(workers=(), missing=()), None if save_error is None else to_text(save_error)
        accumulators.append(
            m.AccumulatorOverview(to_text(name), overview, workers, missing, recording, num_failed_saves, error)
        )
    return m.Overviews(tuple(accumulators), {to_text(name): to_text(why) for name, why in status.unavailable.items()})


def from_overviews(reply: m.Overviews) -> Status:
    """Decode the result of `to_overviews`."""
    accumulators = {}
    for one in reply.accumulators:
        workers, missing = tuple(map(from_worker, one.workers)), tuple(map(from_worker, one.missing))
        overview = one.overview._replace(workers=workers, missing=missing)
        error = None if one.save_error is None else from_text(one.save_error)
        accumulators[from_text(one.shared_name)] = AccumulatorStatus(
            overview, one.recording, one.num_failed_saves, error
        )
    return Status(accumulators, {from_text(name): from_text(why) for name, why in reply.unavailable.items()})
