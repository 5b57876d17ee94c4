"""Lookups under `torch.jit.trace`, with which TensorBoard and other tools draw a model.

The tracer cannot see into a lookup, and would keep the example's rows as a constant. So it is given the whole lookup as
one call of Python. Such a trace reads the live table and trains it, but PyTorch refuses to save it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

import torch
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.weights.table import AbstractTableWeight


def record(lookup: Callable[..., Tensor], weight: AbstractTableWeight, ids: object, *options: object) -> Tensor:
    """Return `lookup(weight, ids, *options)`, and make the trace repeat that call whenever it is run."""
    if _compat.is_in_onnx_export():
        FreezeTheModelToSaveThisLookup.symbolic()
    if not isinstance(ids, Tensor):
        raise InvalidArgumentError(
            f"{weight.member}: expected the ids as a tensor, got {type(ids).__name__}, which a trace would take for a "
            "constant; convert them before the model is called"
        )
    output: Tensor = FreezeTheModelToSaveThisLookup.apply(lookup, weight, ids, *options)
    return output


class FreezeTheModelToSaveThisLookup(torch.autograd.Function):
    """One call of Python in a trace. The name is advice, because PyTorch quotes it when it refuses to save."""

    @staticmethod
    def forward(ctx: Any, lookup: Callable[..., Tensor], *arguments: object) -> Tensor:
        """Look up, in an autograd graph of its own."""
        with _compat.untraced(), torch.enable_grad():
            ctx.arguments = [_as_leaf(one) for one in arguments]
            ctx.output = lookup(*ctx.arguments)
            output: Tensor = ctx.output.detach()
        return output.clone()  # The tracer demands to have seen the output being made.

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        """Go back through that graph."""
        needs_grad = ctx.needs_input_grad[1:]
        leaves = [one for one, is_needed in zip(ctx.arguments, needs_grad, strict=True) if is_needed]
        grads = iter(torch.autograd.grad(ctx.output, leaves, grad, retain_graph=True))
        return None, *(next(grads) if is_needed else None for is_needed in needs_grad)

    @staticmethod
    def symbolic(*arguments: object) -> NoReturn:
        """Stop the ONNX exporter, which would otherwise write the example's rows."""
        raise InvalidArgumentError(
            "model: expected one with ordinary tensors, got a keyed table or one in Parameters, whose lookups ONNX "
            "cannot follow; export gq.torch.freeze(model)"
        )


def _as_leaf(argument: object) -> object:
    if isinstance(argument, Tensor) and argument.requires_grad:
        return argument.detach().requires_grad_()
    return argument
