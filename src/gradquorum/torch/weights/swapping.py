"""Changing a tensor's class in place (a *swap*), so that models and optimizers keep referring to the same object.

A swap gives the Python object a new C++ tensor, the *successor*. Autograd graphs from before the swap still point to
the old C++ tensor, the *predecessor*. So this module forwards the predecessor's gradients to the successor.

A method of a tensor only borrows the C++ tensor, and releases the GIL. So the predecessor must outlive the calls that
other threads began before the swap. The caller of `become` sees to that, by keeping `content`.
"""

from __future__ import annotations

import gc
import sys
import weakref
from collections.abc import Callable, Iterable

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.signals import HeldSignals
from gradquorum.torch import _compat
from gradquorum.torch.weights.node_hooks import renew_node_hooks

Gradients = tuple[Tensor | None, ...]

_predecessors: weakref.WeakValueDictionary[tuple[int, int], Tensor] = weakref.WeakValueDictionary()
"""The old leaf tensors that graphs from before a swap still point to, keyed by ``(id(successor), id(old))``."""
_hooked: weakref.WeakKeyDictionary[nn.Module, set[int]] = weakref.WeakKeyDictionary()
"""For each DDP wrapper, the `id` of each parameter that PyTorch's reducer has hooked."""


def record_reducer_hooks(ddp: nn.Module, parameters: Iterable[Tensor]) -> None:
    """Forbid swaps of these parameters, until the wrapper is freed or gets another reducer.

    PyTorch's reducer would keep waiting for the predecessor's gradient, so the ranks would silently stop averaging.
    """
    _hooked[ddp] = {id(parameter) for parameter in parameters}


def wrappers_hooking(tensor: Tensor) -> list[nn.Module]:
    """Return the DDP wrappers that forbid a swap of this tensor."""
    wrappers = [reference() for reference in _hooked.keyrefs()]
    return [ddp for ddp in wrappers if ddp is not None and id(tensor) in _hooked[ddp]]


@torch.inference_mode(False)
def is_held_by_pytorch(tensor: Tensor) -> bool:
    """Return whether C++ code holds a reference to a leaf tensor, and so would keep the old tensor after a swap.

    The holder may be TorchScript, DistributedDataParallel, a view or a graph. A graph does not count if it refers
    to the tensor only through the tensor's `AccumulateGrad` node.
    """
    with _compat.unguarded(), _compat.undispatched():
        if not tensor.requires_grad:
            return _compat.num_holders(tensor) > 1
        # All graphs share one `AccumulateGrad` node. Keep it alive, so that it always counts as exactly one holder.
        accumulator = get_gradient_edge(tensor)
        is_held = _compat.num_holders(tensor) > 2
        del accumulator
        return is_held or is_accumulator_kept(tensor)


@torch.inference_mode(False)
def is_accumulator_kept(tensor: Tensor) -> bool:
    """Return whether the program holds a leaf's `AccumulateGrad` node. A swap would lose that node's hooks."""
    with _compat.unguarded(), _compat.undispatched(), torch.enable_grad():
        unknown = torch.empty(0, device="cpu", requires_grad=True)  # The baseline: a leaf that the program never saw.
        return tensor.requires_grad and _references_to_accumulator(tensor) > _references_to_accumulator(unknown)


def _references_to_accumulator(tensor: Tensor) -> int:
    """Return Python's reference count of a leaf's `AccumulateGrad` node."""
    # The count is one higher if any graph holds the node. Build such a graph, so that other graphs make no difference.
    graph = tensor.view_as(tensor).grad_fn
    assert graph is not None
    accumulator = graph.next_functions[0][0]
    return sys.getrefcount(accumulator)


def _may_swap(tensor: Tensor) -> bool:
    try:
        _compat.swap_contents(tensor, tensor)  # A swap with itself changes nothing, but runs PyTorch's checks.
    except RuntimeError:
        return False
    return not wrappers_hooking(tensor)


def free_for_swap(weight: Tensor) -> bool:
    """Drop the caches and the garbage that prevent a swap, and return whether one is possible now."""
    for release in torch.clear_autocast_cache, gc.collect:
        if not _may_swap(weight):
            release()
    return _may_swap(weight)


def held_error(name: str) -> InvalidArgumentError:
    """Return the error for a table that must be swapped, and cannot."""
    return InvalidArgumentError(
        f"{name}: a table cannot be moved while a profiler or plain DistributedDataParallel holds it; delete that "
        "object, even if the profiler has stopped"
    )


@torch.inference_mode(False)
def replace_table(name: str, weight: Tensor, content: Tensor, grad: Tensor | None) -> None:
    """Swap a table for its placeholder, or back. The parameter keeps `requires_grad` and the user's attributes."""
    for attribute in vars(weight).keys() - getattr(weight, "OWN_ATTRIBUTES", ()):
        vars(content).setdefault(attribute, vars(weight)[attribute])
    content.requires_grad_(weight.requires_grad)
    if not (free_for_swap(weight) and become(weight, content, grad)):
        raise held_error(name)


def become(tensor: Tensor, content: Tensor, grad: Tensor | None) -> bool:
    """Give the leaf `tensor` the class and attributes of `content`, and the gradient `grad`.

    The tensor keeps its hooks, and the backward pass of an earlier graph still works. With
    `torch.utils.swap_tensors`, that backward pass would fail.

    Returns:
        True on success. False if DDP's reducer has hooked the tensor, or if C++ holds a weak reference to it, as the
        profiler and autocast do. The tensor is then unchanged.
    """
    with HeldSignals() as signals, _compat.unguarded():
        signals.hold()
        if getattr(tensor, "grad_dtype", tensor.dtype) is not tensor.dtype:
            content.grad_dtype = tensor.grad_dtype
        content.grad = grad
        if not (_may_swap(tensor) and _may_swap(content)):
            return False
        # Audit hooks run before each change of class, and Python may switch threads in them. So `tensor` changes last.
        # There is no switch from then until `swap_contents` returns, so no thread sees half a swap.
        content.__class__, tensor.__class__ = tensor.__class__, content.__class__
        tensor.__dict__, content.__dict__ = content.__dict__, tensor.__dict__
        _compat.swap_contents(tensor, content)
        content.grad = None
        _compat.renew_gradient_hooks(tensor)
        renew_node_hooks(tensor)
        if content.requires_grad and _compat.num_holders(content) > 1:
            _forward_gradients(content, tensor)
    return True


def _forward_gradients(old: Tensor, successor: Tensor) -> None:
    """Forward the gradients that earlier graphs accumulate into `old` to its successor."""

    def pass_on(leaf: Tensor) -> None:
        grad, leaf.grad = leaf.grad, None
        if successor.requires_grad and grad is not None:
            successor.backward(grad)

    # The user's hooks must run only on the successor, but the C++ tensor of `old` still has them. Its new Python object
    # has no hook dicts yet, so these two calls create new dicts, which replace the user's hooks.
    old.register_hook(lambda grad: grad)
    old.register_post_accumulate_grad_hook(pass_on)
    _predecessors[id(successor), id(old)] = old
    # Drop the values of `old`, because earlier graphs need only its shape. Otherwise a stored graph would keep sharing
    # the successor's memory, and our optimizers cannot defer row updates while another tensor shares that memory.
    if old.layout is torch.strided and not is_held_by_pytorch(old):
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
    """Call `run`, PyTorch's backward pass. The gradient of each of the `inputs` includes those of its predecessors.

    `options` holds the arguments that later PyTorch releases have added. They are passed through.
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
        raise RuntimeError(
            "grad: one of the inputs was not used in the graph; set allow_unused=True if this is intended"
        )
    return tuple(totals)


def _predecessors_of(inputs: tuple[object, ...]) -> list[tuple[int, Tensor]]:
    """Return the predecessors of the inputs, each with the position of its successor in `inputs`."""
    found = []
    if inputs:
        for (successor, _), old in list(_predecessors.items()):
            found += [(place, old) for place, one in enumerate(inputs) if id(one) == successor]
    return found
