"""`apply_grad` and `take_grad` for PyTorch: tensors go into an accumulator, and their mean comes out as a tensor."""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import partial
from typing import Any, overload

import numpy as np
import torch
from numpy.typing import NDArray
from torch.types import Device

from gradquorum.api.accumulators import ConditionalAccumulatorBase, SparseConditionalAccumulator
from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.groups import AccumulatorGroup
from gradquorum.api.receiver import AbstractReceiver, member_of, members_of, offer
from gradquorum.core.engine import coo_memory, coo_tensors
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arrays import MAX_INT64
from gradquorum.core.inputs.names import renamed
from gradquorum.core.inputs.on_gpu import on_host
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.core.rounds.records import Merged
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.torch.layouts import for_member
from gradquorum.torch.tensors import as_sparse, as_tensor
from gradquorum.torch.weights.gradients import KeyedGradient
from gradquorum.torch.weights.keyed.weight import is_keyed
from gradquorum.torch.workers.replicas.buffers import submitted_buffers
from gradquorum.torch.workers.replicas.following import check_follows_chief
from gradquorum.torch.workers.replicas.replica import layers_with_buffers, submitted_gradients

_Tensor, _Parameter = torch.Tensor, torch.nn.Parameter
_sparse_coo_tensor = torch.sparse_coo_tensor
"""An alias for speed: `torch` defines `__getattr__`, which makes each attribute lookup cost as much as a call."""
_CPU = torch.device("cpu")
"""The device is passed explicitly, because a sparse tensor would otherwise go to the user's default device."""


def apply_grad(
    accumulator: AbstractReceiver,
    parameter_or_grad: torch.Tensor | torch.nn.Module | Mapping[str, object] | None,
    **options: object,
) -> ApplyReceipt:
    """Submit a parameter's gradient to an accumulator or an `AccumulatorGroup`. The `.grad` is unchanged.

    Args:
        accumulator: a `SparseConditionalAccumulator`, a (dense) `ConditionalAccumulator`, or an `AccumulatorGroup`. You
            can also pass the object that `accumulator.worker(...)` or `gradquorum.SyncReplicas.worker(...)` returns.
            That object adds the worker's name, sequence number and step to each gradient.
        parameter_or_grad: a parameter, whose `.grad` is used, or a gradient. Every accumulator accepts both dense and
            sparse COO tensors. A sparse accumulator uses only the nonzero rows of a dense gradient. A tensor is copied
            to the accumulator's device. For a group, pass a whole model, or a mapping by member name, such as
            ``dict(model.named_parameters())``. Entries that are None or have no gradient are skipped.
            Names may have the prefixes that `torch.compile` and `DistributedDataParallel` add.
        **options: `local_step`, `worker`, `sequence`, `weight`, `timeout` and `copy`. See
            `SparseConditionalAccumulator.apply_grad` for their meaning. On the host, tensors are copied even with
            ``copy=False``. A worker also takes `wait` and `metrics`.

    Returns:
        A receipt that says whether the gradient was accepted.

    Raises:
        InvalidArgumentError: there is no gradient, the accumulator rejects it as invalid, or a worker's parameters are
            not shared and have not changed in its first 20 steps. Nothing has changed.

    Threads:
        Thread-safe, like the accumulator's own method.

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
    if has_grad:
        check_follows_chief(accumulator, (parameter_or_grad,))
    grad = parameter_or_grad.grad if has_grad else parameter_or_grad  # type: ignore[union-attr]
    if (
        type(grad) is _Tensor
        and type(member) is SparseSpec
        and member._device is None
        and grad.shape == member.shape
        and not grad.requires_grad  # A tensor that requires grad may be a sparse parameter, not a gradient.
    ):
        # Fast path. A sparse tensor's `_values()` need no `detach()`, `resolve_conj()` or `resolve_neg()`.
        try:
            memory = coo_memory(grad._indices(), grad._values(), member.dtype.char)
        except RuntimeError:  # The gradient is not sparse.
            memory = None
        if memory is not None:
            receipt: ApplyReceipt = accumulator.apply_grad(*memory, **options)  # type: ignore[attr-defined]
            return receipt
    if isinstance(parameter_or_grad, torch.nn.Module):
        with submitted_gradients(parameter_or_grad, members_of(accumulator)) as grads:
            return apply_grad(accumulator, grads, **options)
    is_one = isinstance(parameter_or_grad, torch.Tensor) or not isinstance(parameter_or_grad, Mapping)
    members = members_of(accumulator)
    given = {"grad": parameter_or_grad} if is_one else renamed(parameter_or_grad, members)  # type: ignore[arg-type]
    found = {
        name: for_member(name, grad, members.get("" if is_one else name))
        for name, each in given.items()
        if (is_one or each is not None) and (grad := _gradient_of(name, each)) is not None
    }
    if given and not found:
        frozen = is_one and not parameter_or_grad.requires_grad  # type: ignore[union-attr]
        remedy = "it is frozen (`requires_grad` is False)" if frozen else "call backward()"
        if not is_one:
            remedy += ". If a worker's batch is empty, pass {}"
        problem = "the parameter has no gradient" if is_one else "no parameter has a gradient"
        raise InvalidArgumentError(f"grad: {problem}; {remedy}")
    if not is_one:
        check_follows_chief(accumulator, given.values())
        if (layers := layers_with_buffers(given.values())) is not None:
            with submitted_buffers(layers, members) as changes:
                return offer(accumulator, found | changes, options)
    return offer(accumulator, found["grad"] if is_one else found, options)


def _gradient_of(what: str, tensor: Any) -> Any:
    """Return a parameter's `.grad`, which may be None. Any other tensor is itself the gradient.

    Raises:
        InvalidArgumentError: the argument is not a tensor.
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
    device: Device = None,
    timeout: float | None = None,
    exact: bool = False,
) -> torch.Tensor: ...
@overload
def take_grad(
    accumulator: AccumulatorGroup,
    num_required: int,
    *,
    device: Device = None,
    timeout: float | None = None,
    exact: bool = False,
) -> dict[str, torch.Tensor | None]: ...
def take_grad(
    accumulator: AbstractAccumulator[Any],
    num_required: int,
    *,
    device: Device = None,
    timeout: float | None = None,
    exact: bool = False,
) -> torch.Tensor | dict[str, torch.Tensor | None]:
    """Wait until enough gradients have been accumulated, and return them merged into one tensor.

    Args:
        accumulator: a `SparseConditionalAccumulator`, `ConditionalAccumulator` or `AccumulatorGroup`.
        num_required: the number of gradients to wait for, 1 or more.
        device: the device of the result. None leaves the result on the accumulator's device, without a copy.
        timeout: the maximum wait in seconds. 0 does not wait, and None waits forever.
        exact: take only the first `num_required` accepted gradients and leave the rest. The accumulator must have been
            created with ``compact=False``, so that it does not sum gradients early.

    Returns:
        A coalesced sparse COO tensor with the table's shape and the accumulator's dtype, owned by the caller. If the
        accumulator's shape does not give the number of rows, the highest id is the last row. A dense accumulator
        returns a dense tensor. A group returns a dict of tensors, with None for a member that received no gradient. For
        a keyed table, the tensor has the attributes `ids` and `rows`.

    Raises:
        InvalidArgumentError: an argument is invalid, the device does not exist, or the highest id is too large for a
            tensor. The gradients are kept for the next call. They are also kept if the device runs out of memory.
            Any other error comes from the accumulator's own `take_grad`, or a group's `take`.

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
        return accumulator._take_as(num_required, timeout, exact, partial(_only_tensor, member_of(accumulator)))
    if not isinstance(accumulator, AbstractAccumulator):
        raise InvalidArgumentError(f"accumulator: expected an accumulator or a group, got {type(accumulator).__name__}")
    if device is not None:
        device = _check_device(device)
    specs = accumulator._spec.members

    def build(merged: Merged) -> torch.Tensor | dict[str, torch.Tensor | None]:
        if "" in specs:  # A single accumulator has one member, named "".
            return _as_any_tensor("", specs[""], merged.members[0], device)
        return {
            name: None if i in merged.left_out else _as_any_tensor(name, spec, merged.members[i], device)
            for i, (name, spec) in enumerate(specs.items())
        }

    return accumulator._take_as(num_required, timeout, exact, build)


def _check_device(device: Any) -> Any:
    """Return the device, after checking that this machine has it."""
    try:
        checked = torch.empty(0, device=device).device
    except (RuntimeError, AssertionError, TypeError, ValueError, NotImplementedError) as error:
        # PyTorch has no dedicated error for this. Without CUDA, it even raises an AssertionError.
        why = str(error).split("\n")[0].split(". ")[0].rstrip(".")
        raise InvalidArgumentError(f"device: {device!r} is not available: {why}. No gradient has been taken") from error
    if checked.type == "meta":
        raise InvalidArgumentError("device: the meta device cannot hold values. No gradient has been taken")
    return checked


def _only_tensor(spec: Any, merged: Merged) -> torch.Tensor:
    """Convert a merged round that has a single, sparse member to a tensor."""
    indices, values, _ = member = merged.members[0]
    size = spec.shape
    tensors = coo_tensors(_Tensor, indices, values) if spec._device is None else None
    if tensors is not None and len(size) == values.ndim and None not in size:
        try:
            return _sparse_coo_tensor(*tensors, size, device=_CPU, is_coalesced=True, check_invariants=False)
        except RuntimeError:  # The shape is too large for a tensor. The general path raises a helpful error.
            pass
    return _as_any_tensor("", spec, member, None)


def _as_any_tensor(name: str, spec: SparseSpec | DenseSpec, member: Any, device: Any) -> torch.Tensor:
    """Convert one member of a merged round to a tensor. `member` is an array, or `(ids, rows, counts)` if sparse."""
    if isinstance(spec, DenseSpec):
        tensor = as_tensor(member)
    elif spec.keyed:
        tensor = KeyedGradient(on_host(member[0]), as_tensor(member[1]))
    else:
        indices, values, _ = member
        rows = spec.shape[0] if spec.shape else None
        if rows is None:
            rows = int(indices[-1]) + 1 if len(indices) else 0
        size = (rows, *values.shape[1:])
        if max(rows, math.prod(size)) > MAX_INT64:  # PyTorch also counts the elements that are not stored.
            raise InvalidArgumentError(
                f"{name or 'shape'}: the shape {list(size)} exceeds a tensor's limit of {MAX_INT64} elements. The "
                "gradients are kept; call the accumulator's own take_grad (or a group's take) to get them as arrays"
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
    """Wrap a merged gradient, without a copy, as a tensor that can be the parameter's `.grad`."""
    if is_keyed(parameter):
        return KeyedGradient(on_host(indices), as_tensor(values))
    return as_sparse(indices, as_tensor(values), tuple(parameter.shape))
