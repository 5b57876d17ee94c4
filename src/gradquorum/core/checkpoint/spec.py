"""The accumulator's spec, as a checkpoint stores it. The field names are part of the file format.

In memory, a spec is an `AccumulatorSpec`. Checkpoints store it as a `SavedSpec`. A `SavedSpec` omits default values, so
adding a new option does not change any stored spec.

*Format 1*, the file format of release 0.1.0, stores the spec as text instead of a `SavedSpec`.
"""

from __future__ import annotations

from typing import Any

import msgspec
import numpy as np
from msgspec.structs import replace

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.specs import LAST, AbstractSpec, AccumulatorSpec, Options, SparseSpec
from gradquorum.core.inputs.staleness import AbstractStaleness, to_settings

_CHANGE_ONLY_SPEED = ("engine", "num_threads")
_FORMAT_1_OPTIONS = {
    "order": "arrival",
    "compact": True,
    "accumulate_dtype": None,
    "on_nonfinite": "keep",
    "expected_workers": None,
    "max_per_worker": None,
    "max_bytes": None,
    "on_full": "raise",
    "staleness": "strict",
}
"""The default of each option in format 1. The stored text lists the options in this order. Never change this dict."""


class SavedMember(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The stored dtype, shape and reduction of one member."""

    name: str
    sparse: bool
    dtype: str
    shape: tuple[int | None, ...] = ()
    reduction_type: str = "MEAN"
    keyed: bool = False
    """Whether the member is a dynamic (hash) embedding table."""


class SavedSpec(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """The stored form of a spec, with all settings that affect results."""

    kind: str
    """The class name of the accumulator."""
    members: list[SavedMember]
    options: dict[str, Any] = {}


def to_saved(spec: AccumulatorSpec) -> SavedSpec:
    """Convert a spec to its stored form."""
    members = [
        SavedMember(name, isinstance(one, SparseSpec), one.dtype.name, one.shape, _reduction_of(one), one.keyed)
        for name, one in spec.members.items()
    ]
    options = {name: _plain(value) for name, value in spec.options._asdict().items() if name not in _CHANGE_ONLY_SPEED}
    changed = {name: value for name, value in options.items() if value != _plain(Options._field_defaults[name])}
    return SavedSpec(spec.kind, members, changed)


def _reduction_of(member: AbstractSpec) -> str:
    """Return the stored reduction. All buffers of a model share one, because their gradients are stored alike."""
    return "MEAN" if member.reduction_type == LAST else member.reduction_type


def check_same(saved: SavedSpec | str, spec: AccumulatorSpec, *, any_workers: bool = False) -> None:
    """Raise unless a stored spec matches the accumulator's spec. In format 1, the stored spec is text.

    With `any_workers`, the number of workers may differ, as it may for a job that uses the queue.

    Raises:
        InvalidArgumentError: the specs differ.
    """
    ours = to_saved(spec)
    if any_workers and not isinstance(saved, str) and "expected_workers" in ours.options:
        saved = replace(saved, options=saved.options | {"expected_workers": spec.options.expected_workers})
    if saved != (_as_text(ours) if isinstance(saved, str) else ours):
        got = saved if isinstance(saved, str) else _as_text(saved)
        raise InvalidArgumentError(f"state: expected the state of {_as_text(ours)}, got the state of {got}")


def without_new_buffers(spec: AccumulatorSpec, saved: SavedSpec | str) -> AccumulatorSpec:
    """Return `spec` without any last members that `saved` lacks, if they all look like a model's buffers.

    `make_parameters` appends such members, but did not in the releases that wrote format 2.
    """
    if isinstance(saved, str) or not saved.members:
        return spec
    members, count = list(spec.members.items()), len(saved.members)
    for _, one in members[count:]:
        if isinstance(one, SparseSpec) or (one.dtype.name, _reduction_of(one)) != ("float64", "MEAN"):
            return spec
    shorter = spec._replace(members=dict(members[:count]))
    return shorter if to_saved(shorter) == saved else spec


def _plain(option: Any) -> Any:
    """Convert an option's value to a type that JSON can hold."""
    if isinstance(option, AbstractStaleness):
        return to_settings(option)
    return option.name if isinstance(option, np.dtype) else option


def _as_text(spec: SavedSpec) -> str:
    """Return the text that format 1 stores. It must stay the same even if the reprs of the specs change."""
    parts = [
        f"{member.name}{': ' if member.name else ''}{'SparseSpec' if member.sparse else 'DenseSpec'}"
        f"({member.dtype}, shape={member.shape or None}, {member.reduction_type}{', keyed' * member.keyed})"
        for member in spec.members
    ]
    for name, value in {**_FORMAT_1_OPTIONS, **spec.options}.items():
        if isinstance(value, dict):
            parts.append(f"{name}={_policy_as_text(value)}")
        else:
            parts.append(f"{name}={value}" if name == "accumulate_dtype" else f"{name}={value!r}")
    return f"{spec.kind}({', '.join(parts)})"


def _policy_as_text(settings: dict[str, Any]) -> str:
    """Return the text that format 1 stores for the `staleness` option, the policy for late gradients."""
    policy = settings.get("policy")
    unnamed = {"function": "{}", "weight": "{!r}"} if policy == "Weighted" else {"max_lag": "{}"}
    parts = [
        unnamed[name].format(value) if name in unnamed else f"{name}={value}"
        for name, value in settings.items()
        if name != "policy"
    ]
    return f"{policy}({', '.join(parts)})"
