"""Validation of the argument `device`, which places an accumulator's members."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from gradquorum.core import gpu
from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError, UnsupportedSystemError, show
from gradquorum.core.inputs.specs import AccumulatorSpec, DenseSpec, SparseSpec, where_of

if TYPE_CHECKING:
    import torch

_USE_HOST = "omit device=, and the gradients are averaged on the host"


def placed(spec: AccumulatorSpec, device: object, *, is_local: bool) -> AccumulatorSpec:
    """Return `spec` with each member on its device. `device` is one for all, or a mapping by member name.

    Raises:
        InvalidArgumentError: `device` is invalid, or the accumulator has an option that needs the host.
        InvalidDTypeError: a member for a GPU has no floating dtype.
        UnsupportedSystemError: this process cannot run our kernels on that device.
    """
    if device is None:
        return spec
    asked = device if isinstance(device, Mapping) and "" not in spec.members else dict.fromkeys(spec.members, device)
    if unknown := [name for name in asked if name not in spec.members]:
        raise InvalidArgumentError(f"device: expected members {show(list(spec.members))}, got {show(unknown[0])}")
    members = dict(spec.members)
    for name, one in asked.items():
        if _is_host(one):
            continue
        if not is_local:
            raise InvalidArgumentError(
                "device: expected an accumulator in this process, got one on a server or on Ray, which cannot use a "
                f"GPU; pass target='local' and use threads, or {_USE_HOST}"
            )
        if spec.policy.weighs:
            raise InvalidArgumentError(
                f"staleness: expected 'strict', Window(k) or Defer() on a GPU, got {spec.policy!r}; use one of these, "
                f"or {_USE_HOST}"
            )
        _check_dtype(name, members[name])
        members[name] = members[name]._on(_check_gpu(one))
    return spec._replace(members=members)


def _is_host(device: object) -> bool:
    return device is None or (str(device).partition(":")[0] == "cpu" and not gpu.is_simulated)


def _check_dtype(name: str, member: SparseSpec | DenseSpec) -> None:
    if member.dtype.kind in "ic":
        raise InvalidDTypeError(
            f"{where_of(name)}dtype: expected float16, bfloat16, float32 or float64 on a GPU, got {member.dtype.name}; "
            f"{_USE_HOST}"
        )


def _check_gpu(asked: object) -> torch.device:
    """Return the device, with its index."""
    if str(asked).partition(":")[0] not in ("cuda", "cpu"):
        raise InvalidArgumentError(f"device: expected None, 'cpu', 'cuda' or 'cuda:<index>', got {show(asked)}")
    if reason := gpu.why_unavailable():
        raise UnsupportedSystemError(f"device={str(asked)!r} is not available: {reason}. Or {_USE_HOST}")
    import torch

    from gradquorum.core.gpu.self_check import find_fault

    _, has_index, index = str(asked).partition(":")
    if has_index and index not in map(str, range(count := torch.cuda.device_count())):
        raise InvalidArgumentError(f"device: expected an index below {count}, the number of GPUs, got {show(asked)}")
    device = torch.device("cuda", int(index)) if has_index else gpu.current_device()
    if fault := find_fault(device):
        raise UnsupportedSystemError(f"device={str(asked)!r} is not available: {fault}. Fix that, or {_USE_HOST}")
    return device
