"""Apply and take for PyTorch, and conversions between arrays and tensors."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import partial
from typing import Any, overload

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.api.accumulators import ConditionalAccumulatorBase, SparseConditionalAccumulator
from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.groups import AccumulatorGroup
from gradquorum.api.internal import member_of, members_of, offer, spec_of, take_as
from gradquorum.core.engine import coo_memory, coo_tensors
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arrays import MAX_INT64
from gradquorum.core.inputs.names import renamed
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.core.rounds.records import Merged
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.torch.layouts import for_member
from gradquorum.torch.replicas.replica import offered_gradients
from gradquorum.torch.tensors import as_sparse, as_tensor
from gradquorum.torch.weights.gradients import KeyedGradient
from gradquorum.torch.weights.keyed import is_keyed

_Tensor, _Parameter = torch.Tensor, torch.nn.Parameter
_sparse_coo_tensor = torch.sparse_coo_tensor
"""Cached: a lookup in a module that has a `__getattr__` costs as much as a call."""
_CPU = torch.device("cpu")
"""Given explicitly, as a sparse tensor would otherwise go to the user's default device."""


def apply_grad(accumulator: Any, parameter_or_grad: Any, **options: Any) -> ApplyReceipt:
    """Offer a parameter's gradient to an accumulator, a group or one of their workers. The `.grad` is unchanged.

    Args:
        accumulator: a `SparseConditionalAccumulator`, a `ConditionalAccumulator`, or what its `worker(name)` returned;
            for a mapping, an `AccumulatorGroup` or one of its workers. Or a worker of a `SyncReplicas`.
        parameter_or_grad: a parameter, whose `.grad` is used, or a gradient: a dense or sparse COO tensor, whatever
            the kind of the accumulator. For a sparse one, a dense gradient touches its rows that are not all zero. A
            tensor on another device is copied to this machine's memory. For a group, a mapping of these by member, such
            as ``dict(model.named_parameters())``; parameters without a gradient, and None, are left out. Names may
            differ from the members' by wrappers such as `torch.compile` and `DistributedDataParallel`. Or a whole
            model, such as one from `make_replica`.
        **options: as for the accumulator's own method: `local_step`, `worker`, `sequence`, `weight`, `timeout`, and
            `copy`, though tensors are always copied.

    Returns:
        The gradient's receipt.

    Raises:
        InvalidArgumentError: there is no gradient, or it is invalid, as for the accumulator's own method. Nothing has
            changed.

    Threads:
        Any number, as for the accumulator's own method.

    Example:
        >>> import torch, gradquorum as gq, gradquorum.torch as gqt
        >>> embedding = torch.nn.Embedding(10, 2, sparse=True)
        >>> embedding(torch.tensor([7, 1, 7])).sum().backward()
        >>> acc = gq.SparseConditionalAccumulator("float32", (10, 2))
        >>> gqt.apply_grad(acc, embedding.weight, local_step=None)
        ApplyReceipt(ACCEPTED, step=0, num_accumulated=1)
    """
    member = member_of(accumulator)
    has_grad = type(parameter_or_grad) is _Parameter and parameter_or_grad.requires_grad
    grad = parameter_or_grad.grad if has_grad else parameter_or_grad
    if (
        type(grad) is _Tensor
        and type(member) is SparseSpec
        and grad.shape == member.shape
        and not grad.requires_grad  # else it may be a sparse parameter, whose gradient is another tensor
    ):
        # Fast path. The values of a sparse tensor carry no autograd, and neither a conjugate nor a negative bit.
        try:
            memory = coo_memory(grad._indices(), grad._values(), member.dtype.char)
        except RuntimeError:  # it is not sparse
            memory = None
        if memory is not None:
            receipt: ApplyReceipt = accumulator.apply_grad(*memory, **options)
            return receipt
    if isinstance(parameter_or_grad, torch.nn.Module):
        with offered_gradients(parameter_or_grad) as grads:
            return apply_grad(accumulator, grads, **options)
    is_one = isinstance(parameter_or_grad, torch.Tensor) or not isinstance(parameter_or_grad, Mapping)
    members = members_of(accumulator)
    given = {"grad": parameter_or_grad} if is_one else renamed(parameter_or_grad, members)
    found = {
        name: for_member(name, grad, members.get("" if is_one else name))
        for name, each in given.items()
        if (is_one or each is not None) and (grad := _gradient_of(name, each)) is not None
    }
    if given and not found:
        frozen = is_one and not parameter_or_grad.requires_grad
        remedy = "it is frozen (`requires_grad` is False)" if frozen else "call backward()"
        if not is_one:
            remedy += ". A worker whose batch is empty applies {}"
        raise InvalidArgumentError(f"grad: expected a parameter with a gradient, got one without; {remedy}")
    return offer(accumulator, found["grad"] if is_one else found, options)


def _gradient_of(what: str, tensor: Any) -> Any:
    """Return a parameter's `.grad`, which may be None; any other tensor is itself the gradient.

    Raises:
        InvalidArgumentError: it is no tensor.
    """
    if not isinstance(tensor, torch.Tensor):
        raise InvalidArgumentError(f"{what}: expected a parameter or a gradient, got {type(tensor).__name__}")
    if not (tensor.requires_grad and tensor.is_leaf) and not isinstance(tensor, torch.nn.Parameter):
        return tensor
    return tensor.grad if tensor.requires_grad else None


@overload
def take_grad(
    accumulator: ConditionalAccumulatorBase[Any],
    num_required: int,
    *,
    device: Any = None,
    timeout: float | None = None,
    exact: bool = False,
) -> torch.Tensor: ...
@overload
def take_grad(
    accumulator: AccumulatorGroup,
    num_required: int,
    *,
    device: Any = None,
    timeout: float | None = None,
    exact: bool = False,
) -> dict[str, torch.Tensor | None]: ...
def take_grad(
    accumulator: Any, num_required: int, *, device: Any = None, timeout: Any = None, exact: bool = False
) -> Any:
    """Wait until the round holds enough gradients, and return them combined into one tensor.

    Args:
        accumulator: a `SparseConditionalAccumulator`, `ConditionalAccumulator` or `AccumulatorGroup`.
        num_required: gradients to wait for, 1 or more.
        device: device for the tensor; None leaves the result in this machine's memory, without a copy.
        timeout: seconds, 0 (do not wait) or more; None for no limit.
        exact: take only the first `num_required` accepted gradients and leave the rest. Requires ``compact=False``.

    Returns:
        A sparse COO tensor `[rows, *row]`, coalesced and marked as such, in the accumulator's dtype, owned by the
        caller; for a dense accumulator a dense tensor; for a group a dict of these, with None, like a `.grad`, for a
        member that all left out. If the accumulator's shape does not give the number of rows, the highest id is
        the last row. A keyed member gives a tensor with `ids` and `rows`, like the `.grad` of a `KeyedEmbedding`.

    Raises:
        InvalidArgumentError: an argument is invalid, or this machine has no such device. Nothing has changed. Or the
            highest id is too large for a tensor; then the whole round is kept for the next take, as it is when the
            device has no memory for the result. Other errors are those of the accumulator's own method.

    Threads:
        Blocks, like the accumulator's own method.

    Example:
        >>> import torch, gradquorum as gq, gradquorum.torch as gqt
        >>> acc = gq.SparseConditionalAccumulator("float32", (10, 2))
        >>> _ = acc.apply_grad(torch.tensor([7, 1]), torch.ones(2, 2))
        >>> grad = gqt.take_grad(acc, 1)
        >>> grad.is_coalesced(), grad.shape, grad.indices()
        (True, torch.Size([10, 2]), tensor([[1, 7]]))
    """
    if type(accumulator) is SparseConditionalAccumulator and device is None:
        # Fast path.
        return take_as(accumulator, num_required, timeout, exact, partial(_only_tensor, member_of(accumulator)))
    if not isinstance(accumulator, AbstractAccumulator):
        raise InvalidArgumentError(f"accumulator: expected an accumulator or a group, got {type(accumulator).__name__}")
    if device is not None:
        device = _check_device(device)
    specs = spec_of(accumulator).members

    def build(merged: Merged) -> Any:
        if "" in specs:
            return _as_any_tensor("", specs[""], merged.members[0], device)
        return {
            name: None if i in merged.left_out else _as_any_tensor(name, spec, merged.members[i], device)
            for i, (name, spec) in enumerate(specs.items())
        }

    return take_as(accumulator, num_required, timeout, exact, build)


def _check_device(device: Any) -> Any:
    """Return the device, after checking that this machine has it."""
    try:
        checked = torch.empty(0, device=device).device
    except (RuntimeError, AssertionError, TypeError, ValueError, NotImplementedError) as error:
        # PyTorch has no error of its own for this: without CUDA it is even an AssertionError.
        why = str(error).split("\n")[0].split(". ")[0].rstrip(".")
        raise InvalidArgumentError(
            f"device: expected one that this machine has, got {device!r}: {why}. Nothing has been taken"
        ) from error
    if checked.type == "meta":
        raise InvalidArgumentError("device: expected one with memory, got 'meta'. Nothing has been taken")
    return checked


def _only_tensor(spec: Any, merged: Merged) -> Any:
    """Convert the only member of a merged round, a sparse one, to a tensor."""
    indices, values, _ = member = merged.members[0]
    size = spec.shape
    tensors = coo_tensors(_Tensor, indices, values)
    if tensors is not None and len(size) == values.ndim and None not in size:
        try:
            return _sparse_coo_tensor(*tensors, size, device=_CPU, is_coalesced=True, check_invariants=False)
        except RuntimeError:  # too large for a tensor: the general path explains that
            pass
    return _as_any_tensor("", spec, member, None)


def _as_any_tensor(name: str, spec: SparseSpec | DenseSpec, member: Any, device: Any) -> Any:
    """Convert one member of a merged round to a tensor."""
    if isinstance(spec, DenseSpec):
        tensor = as_tensor(member)
    elif spec.keyed:
        tensor = KeyedGradient(member[0], as_tensor(member[1]))
    else:
        indices, values, _ = member
        rows = spec.shape[0] if spec.shape else None
        if rows is None:
            rows = int(indices[-1]) + 1 if len(indices) else 0
        size = (rows, *values.shape[1:])
        if max(rows, math.prod(size)) > MAX_INT64:  # PyTorch counts even the numbers that are not stored
            raise InvalidArgumentError(
                f"{name or 'shape'}: expected a table of up to {MAX_INT64} numbers, as a tensor holds no more, got "
                f"{list(size)}. The round is kept for the next take; the accumulator's own take returns it as arrays"
            )
        tensor = as_sparse(indices, as_tensor(values), size)
    return tensor if device is None else tensor.to(device)


def without_rows(parameter: Any, dtype: Any) -> Any:
    """Return an empty sparse gradient for a parameter."""
    indices, values = torch.empty((1, 0), dtype=torch.int64), torch.empty((0, *parameter.shape[1:]), dtype=dtype)
    if is_keyed(parameter):
        return KeyedGradient(np.empty(0, np.int64), values.to(parameter.device))
    grad = torch.sparse_coo_tensor(indices, values, parameter.shape, is_coalesced=True, check_invariants=False)
    return grad.to(parameter.device)


def as_sparse_grad(parameter: Any, indices: NDArray[np.int64], values: NDArray[Any]) -> Any:
    """Return a merged gradient, on its own memory, as what can be a parameter's `.grad`."""
    if is_keyed(parameter):
        return KeyedGradient(indices, as_tensor(values))
    return as_sparse(indices, as_tensor(values), tuple(parameter.shape))
