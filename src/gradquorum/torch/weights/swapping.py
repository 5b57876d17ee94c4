"""Giving a tensor another class in place, so that models and optimizers keep the object that they have."""

from __future__ import annotations

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from gradquorum.core.system.signals import HeldSignals
from gradquorum.torch import _compat


@torch.inference_mode(False)
def is_held_by_pytorch(tensor: Tensor) -> bool:
    """Tell whether C++ has a leaf, and would miss a swap: TorchScript, DistributedDataParallel, a view or a graph.

    A graph that only adds to its gradient does not count.
    """
    with _compat.unguarded(), _compat.undispatched():
        if not tensor.requires_grad:
            return _compat.num_holders(tensor) > 1
        accumulator = get_gradient_edge(tensor)  # It holds the tensor, and all graphs share it.
        is_held = _compat.num_holders(tensor) > 2
        del accumulator
        return is_held


def become(tensor: Tensor, content: Tensor, grad: Tensor | None) -> None:
    """Give a leaf the class and attributes of a new one on the same memory, and a gradient. Its hooks stay.

    Unlike after `torch.utils.swap_tensors`, the backward pass of an earlier graph still works.
    """
    with HeldSignals() as signals, _compat.unguarded():
        signals.hold()
        if getattr(tensor, "grad_dtype", tensor.dtype) is not tensor.dtype:
            content.grad_dtype = tensor.grad_dtype
        content.grad, tensor.grad = grad, None
        tensor.__class__, content.__class__ = content.__class__, tensor.__class__
        tensor.__dict__, content.__dict__ = content.__dict__, tensor.__dict__
        _compat.swap_contents(tensor, content)
        _compat.renew_gradient_hooks(tensor)
        if content.requires_grad and _compat.num_holders(content) > 1:
            _pass_gradients_on(content, tensor)


def _pass_gradients_on(old: Tensor, successor: Tensor) -> None:
    """Send the gradients of earlier graphs, which end in `old`, to its successor."""

    def pass_on(leaf: Tensor) -> None:
        grad, leaf.grad = leaf.grad, None
        if successor.requires_grad:
            successor.backward(grad)

    # These take the place of the user's hooks, which would otherwise run twice.
    old.register_hook(lambda grad: grad)
    old.register_post_accumulate_grad_hook(pass_on)
