"""Makes table lookups work under `torch.jit.trace`, which TensorBoard uses to draw a model.

The tracer cannot see inside the lookups of a keyed table or a table in `Parameters`, and would record the rows for the
example input as a constant. So the whole lookup is recorded as one Python call. The resulting trace reads and trains
the live table, but PyTorch cannot save the trace.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

import torch
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.weights.placeholders.table import AbstractTableWeight


def is_traced() -> bool:
    """Return whether a tracer records this thread. Its trace would not include our kernels."""
    try:
        return _compat.is_tracing() or _compat.is_simulated()
    except ImportError:  # The row optimizers must work without PyTorch's private names.
        return False


def record(lookup: Callable[..., Tensor], weight: AbstractTableWeight, ids: object, *options: object) -> Tensor:
    """Return `lookup(weight, ids, *options)`, and record the call so that each run of the trace repeats it."""
    if _compat.is_in_onnx_export():
        FreezeTheModelToSaveThisLookup.symbolic()
    if not isinstance(ids, Tensor):
        raise InvalidArgumentError(
            f"{weight.member}: expected the ids as a tensor, got {type(ids).__name__}, which a trace would record as "
            "a constant; convert them before the model is called"
        )
    output: Tensor = FreezeTheModelToSaveThisLookup.apply(lookup, weight, ids, *options)
    return output


class FreezeTheModelToSaveThisLookup(torch.autograd.Function):
    """A lookup in a trace.

    If a user tries to save the trace, PyTorch's error shows this class's name. The name is a hint to call
    `gq.torch.freeze`, which copies a model and turns its keyed tables into plain tensors.
    """

    @staticmethod
    def forward(ctx: Any, lookup: Callable[..., Tensor], *arguments: object) -> Tensor:
        """Run the lookup in a separate autograd graph."""
        with _compat.untraced(), torch.enable_grad():
            ctx.arguments = [_as_leaf(one) for one in arguments]
            ctx.output = lookup(*ctx.arguments)
            output: Tensor = ctx.output.detach()
        return output.clone()  # The tracer requires an output that a traced operation has produced.

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, grad: Tensor) -> tuple[Tensor | None, ...]:
        """Backpropagate through the separate graph."""
        needs_grad = ctx.needs_input_grad[1:]
        leaves = [one for one, is_needed in zip(ctx.arguments, needs_grad, strict=True) if is_needed]
        grads = iter(torch.autograd.grad(ctx.output, leaves, grad, retain_graph=True))
        return None, *(next(grads) if is_needed else None for is_needed in needs_grad)

    @staticmethod
    def symbolic(*arguments: object) -> NoReturn:
        """Stop the ONNX exporter, which would otherwise export the rows for the example input as a constant."""
        raise InvalidArgumentError(
            "model: ONNX cannot export the lookups of a keyed table or a table in Parameters; export "
            "gq.torch.freeze(model). For a table in Parameters, first copy it into an ordinary model with "
            "gq.torch.load_parameters"
        )


def _as_leaf(argument: object) -> object:
    if isinstance(argument, Tensor) and argument.requires_grad:
        return argument.detach().requires_grad_()
    return argument
