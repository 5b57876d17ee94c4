"""`fuse`: a backward pass that produces coalesced gradients for the `EmbeddingBag`s of an ordinary model.

`fuse` only adds two forward hooks, so a module keeps its class and its forward pass. The hooks are plain functions, so
copies and pickles of the module keep them. Users' pickles refer to the hooks by name, so do not rename them.
"""

from __future__ import annotations

import logging
from typing import Any, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray
from torch.autograd import forward_ad

from gradquorum.core.engine import engine_name, get_engine
from gradquorum.torch import _compat
from gradquorum.torch.bags import Bags, sum_bags
from gradquorum.torch.survey import check_model
from gradquorum.torch.tensors import SUPPORTED_DTYPES, as_sparse, take_saved

M = TypeVar("M", bound=torch.nn.Module)

HOOK_KEY = -0x6771
"""The key of our hooks in the module's hook dicts. PyTorch's own keys count up from 0, so they cannot collide."""

_logger = logging.getLogger("gradquorum")


def fuse(model: M) -> M:
    """Make each `torch.nn.EmbeddingBag` with ``sparse=True`` produce coalesced gradients, and return the model.

    The model is modified in place. PyTorch's gradient has a row for each occurrence of an id. The fused gradient has
    ascending, unique ids, so the optimizer or accumulator need not coalesce it. Classes, parameters, `state_dict` and
    outputs are unchanged, and gradients differ only by rounding. Copies and pickles of the model are fused too.

    Our optimizers already coalesce gradients quickly, so in a single process, fusing may speed up or slow down a step.
    Measure it. You do not need to call this with a worker pool, whose workers always fuse their copy of the model.

    These cases fall back to PyTorch: devices other than the CPU, dtypes other than float32 and float64, `max_norm`,
    `scale_grad_by_freq`, `per_sample_weights` that require a gradient, nested tensors, a subclass that overrides
    `forward`, and code that is being compiled or traced.

    `torch.jit.script` cannot compile a fused model, so load the `state_dict` into an unfused model and script that one.

    Args:
        model: any module. Fusing it again is harmless.

    Raises:
        InvalidArgumentError: `model` is not a module.

    Example:
        >>> import torch, gradquorum.torch as gqt
        >>> bag = gqt.fuse(torch.nn.EmbeddingBag(10, 1, mode="sum", sparse=True))
        >>> bag(torch.tensor([[7, 3, 7]])).backward()
        >>> bag.weight.grad._indices(), bag.weight.grad._values().ravel()
        (tensor([[3, 7]]), tensor([1., 2.]))
    """
    check_model(model)
    # `Embedding` is not fused, because summing its repeated ids here would only move work out of the optimizer.
    bags = [module for module in model.modules() if isinstance(module, torch.nn.EmbeddingBag)]
    if bags and not any(bag.sparse for bag in bags):
        _logger.warning("fuse changes nothing, as no EmbeddingBag of the model has sparse=True")
    for bag in bags:
        fuse_bag(bag)
    return model


def fuse_bag(module: torch.nn.Module) -> None:
    """Fuse one module, if it is an `EmbeddingBag` with sparse gradients."""
    if isinstance(module, torch.nn.EmbeddingBag) and module.sparse:
        _compat.set_forward_hooks(module, HOOK_KEY, _check_offsets, _replace_backward)


def _arguments(input: Any, offsets: Any = None, per_sample_weights: Any = None) -> tuple[Any, Any, Any]:
    """Bind positional and keyword arguments as `EmbeddingBag.forward` does."""
    return input, offsets, per_sample_weights


def _is_plain_call(module: Any, args: Any, kwargs: Any) -> bool:
    """Return whether the call runs PyTorch's own forward pass eagerly, on plain CPU tensors."""
    if torch.compiler.is_compiling() or _compat.is_tracing() or _compat.are_transforms_active():
        return False
    return getattr(module.forward, "__func__", None) is torch.nn.EmbeddingBag.forward and all(
        one is None or (type(one) is torch.Tensor and one.is_cpu and not one.is_nested)
        for one in (*args, *kwargs.values())
    )


def _check_offsets(module: Any, args: Any, kwargs: Any) -> None:
    """Raise for decreasing offsets. PyTorch checks them only for float32 tables; for others it reads out of bounds."""
    offsets = args[1] if len(args) > 1 else kwargs.get("offsets")
    if offsets is not None and _is_plain_call(module, args, kwargs) and offsets.ndim == 1:
        starts = offsets.numpy(force=True)
        if len(falls := np.flatnonzero(starts[1:] < starts[:-1])):
            at = falls[0]
            raise RuntimeError(f"offsets: must not decrease, got {starts[at + 1]} after {starts[at]} at index {at + 1}")


def _replace_backward(module: Any, args: Any, kwargs: Any, output: Any) -> Any:
    """Return the same output with our backward pass, or None for a call that our C++ kernels do not support."""
    if engine_name != "native" or not _is_plain_call(module, args, kwargs) or not _is_supported(module, output):
        return None
    ids, offsets, weights = _arguments(*args, **kwargs)
    if offsets is None:
        bounds = np.arange(len(ids) + 1, dtype=np.int64) * ids.shape[1]
    else:
        bounds = np.append(_as_ids(offsets), np.array([] if module.include_last_offset else [len(ids)], np.int64))
    if bounds[0] != 0 or bounds[-1] != ids.numel() or (weights is not None and weights.requires_grad):
        return None
    bags = Bags(_as_ids(ids), bounds, None if weights is None else weights.numpy(force=True).flatten())
    padding = None if module.padding_idx is None else module.padding_idx % len(module.weight)
    return _Merged.apply(module.weight, [output.detach()], bags.without(padding), module.mode)


def _is_supported(module: Any, output: Any) -> bool:
    """Return whether our backward pass supports this module and its output."""
    weight = _compat.own_parameters(module).get("weight")
    return bool(
        type(weight) is torch.nn.Parameter
        and weight.requires_grad
        and weight.dtype in SUPPORTED_DTYPES
        and module.sparse
        and module.max_norm is None
        and not module.scale_grad_by_freq
        # A global forward hook may have replaced the output, in which case our gradient would be wrong.
        and type(output.grad_fn).__name__.startswith("EmbeddingBagBackward")
        and forward_ad.unpack_dual(output).tangent is None
    )


def _as_ids(tensor: Any) -> NDArray[np.int64]:
    """Return a flat copy, because a data loader may reuse its buffer before the backward pass."""
    array: NDArray[Any] = tensor.numpy()
    return array.astype(np.int64, order="C").ravel()


class _Merged(torch.autograd.Function):
    """Gives the output of an `EmbeddingBag` a backward pass that produces a coalesced gradient.

    The output is passed in a list. If it were a tensor argument, autograd would treat the result as a view, and
    would forbid in-place operations on the result.
    """

    @staticmethod
    def forward(ctx: Any, weight: Any, pooled: list[Any], bags: Bags, mode: str) -> Any:
        ctx.saved = weight.shape, bags, mode
        ctx.set_materialize_grads(False)
        return pooled[0]

    @staticmethod
    def backward(ctx: Any, grad: Any) -> tuple[Any, ...]:
        shape, bags, mode = take_saved(ctx)
        if grad is None:
            return None, None, None, None
        if mode == "mean":
            grad = grad / bags.divisors(grad)
        # For each distinct id, sum the rows of `grad` that belong to the bags containing that id.
        groups = get_engine().group_ids(bags.ids)
        rows = sum_bags(grad, bags.transposed(groups), bags._replace(ids=groups.places))
        return as_sparse(groups.distinct, rows, shape), None, None, None
