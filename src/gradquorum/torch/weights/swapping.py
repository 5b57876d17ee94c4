"""Giving a tensor another class in place, so that models and optimizers keep the object that they have."""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable

import torch
from torch import Tensor
from torch.autograd.graph import get_gradient_edge

from gradquorum.core.system.signals import HeldSignals
from gradquorum.torch import _compat

Gradients = tuple[Tensor | None, ...]

_predecessors: weakref.WeakValueDictionary[tuple[int, int], Tensor] = weakref.WeakValueDictionary()
"""The leaves in which graphs from before a swap end, by the `id` of their successor and their own."""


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
        return is_held or is_accumulator_kept(tensor)


@torch.inference_mode(False)
def is_accumulator_kept(tensor: Tensor) -> bool:
    """Tell whether the program has the node that adds to a leaf's gradient. A swap would lose the hooks on that."""
    with _compat.unguarded(), _compat.undispatched(), torch.enable_grad():
        unknown = torch.empty(0, device="cpu", requires_grad=True)
        return tensor.requires_grad and _references_to_accumulator(tensor) > _references_to_accumulator(unknown)


def _references_to_accumulator(tensor: Tensor) -> int:
    graph = tensor.view_as(tensor).grad_fn  # One graph counts as much as many.
    assert graph is not None
    accumulator = graph.next_functions[0][0]
    return sys.getrefcount(accumulator)


def become(tensor: Tensor, content: Tensor, grad: Tensor | None) -> bool:
    """Give a leaf the class and attributes of a new one on the same memory, and a gradient. Its hooks stay.

    Unlike after `torch.utils.swap_tensors`, the backward pass of an earlier graph still works.

    Returns:
        False, with the leaf unchanged, if C++ has a weak reference to it, as a profiler and autocast do.
    """
    with HeldSignals() as signals, _compat.unguarded():
        signals.hold()
        if getattr(tensor, "grad_dtype", tensor.dtype) is not tensor.dtype:
            content.grad_dtype = tensor.grad_dtype
        content.grad = grad
        try:
            for one in tensor, content:
                _compat.swap_contents(one, one)  # This only runs PyTorch's checks.
        except RuntimeError:
            return False
        # Python does not switch threads before the end of the next call, so no thread sees half a swap.
        tensor.__class__, content.__class__ = content.__class__, tensor.__class__
        tensor.__dict__, content.__dict__ = content.__dict__, tensor.__dict__
        _compat.swap_contents(tensor, content)
        content.grad = None
        _compat.renew_gradient_hooks(tensor)
        if content.requires_grad and _compat.num_holders(content) > 1:
            _pass_gradients_on(content, tensor)
    return True


def _pass_gradients_on(old: Tensor, successor: Tensor) -> None:
    """Send the gradients of earlier graphs, which end in `old`, to its successor."""

    def pass_on(leaf: Tensor) -> None:
        grad, leaf.grad = leaf.grad, None
        if successor.requires_grad and grad is not None:
            successor.backward(grad)

    # These take the place of the user's hooks, which would otherwise run twice.
    old.register_hook(lambda grad: grad)
    old.register_post_accumulate_grad_hook(pass_on)
    _predecessors[id(successor), id(old)] = old
    if not is_held_by_pytorch(old):  # Only its shape is needed. Otherwise a list of losses keeps rows from waiting.
        with _compat.undispatched():
            old.data = old.new_zeros(()).expand(old.shape)


def run_with_predecessors(
    run: Callable[..., Gradients],
    outputs: object,
    grads: object,
    retain_graph: bool,
    create_graph: bool,
    inputs: tuple[object, ...] = (),
    allow_unreachable: bool = False,
    accumulate_grad: bool = False,
    **options: object,
) -> Gradients:
    """Run a backward pass. If it is only for some inputs, let it also reach the leaves that they were before a swap.

    The `options` are those that later releases of PyTorch have added. They are passed on.
    """
    arguments = outputs, grads, retain_graph, create_graph
    options["accumulate_grad"] = accumulate_grad
    earlier = _predecessors_of(inputs)
    if not earlier:
        return run(*arguments, inputs, allow_unreachable=allow_unreachable, **options)
    places, leaves = zip(*earlier, strict=True)
    results = run(*arguments, (*inputs, *leaves), allow_unreachable=True, **options)
    if accumulate_grad:
        return results
    totals = list(results[: len(inputs)])
    for place, part in zip(places, results[len(inputs) :], strict=True):
        if part is not None:
            total = totals[place]
            totals[place] = part if total is None else total + part
    if not allow_unreachable and any(total is None for total in totals):
        raise RuntimeError("grad: expected each input to have been used in the graph; otherwise set allow_unused=True")
    return tuple(totals)


def _predecessors_of(inputs: tuple[object, ...]) -> list[tuple[int, Tensor]]:
    """Return each with the place of its successor."""
    found = []
    if inputs:
        for (successor, _), old in list(_predecessors.items()):
            _compat.revive(old)
            found += [(place, old) for place, one in enumerate(inputs) if id(one) == successor]
    return found
