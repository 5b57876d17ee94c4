"""Hooks on a parameter's `AccumulateGrad` node that survive a swap of the parameter.

Unlike the hooks of `register_post_accumulate_grad_hook`, they also run when autograd passes None as the gradient.
"""

from __future__ import annotations

import functools
import itertools
import weakref
from collections.abc import Callable, Sequence

import torch
from torch import Tensor
from torch.autograd.graph import Node
from torch.utils.hooks import RemovableHandle

from gradquorum.torch import _compat

_keys = itertools.count()
_instances: weakref.WeakValueDictionary[str, NodeHooks] = weakref.WeakValueDictionary()


class NodeHooks:
    """Calls a method with a parameter's index each time that a backward pass has reached the parameter.

    The method's object is referenced weakly.
    """

    def __init__(self, parameters: Sequence[Tensor], method: Callable[[int], None]) -> None:
        self._parameters = parameters
        self._indices = {id(parameter): index for index, parameter in enumerate(parameters)}
        self._method = weakref.WeakMethod(method)
        self._key = f"gradquorum.{next(_keys)}"
        """The metadata of a hooked node has its parameter's index under this key."""
        self._hooks: dict[int, tuple[Node, RemovableHandle]] = {}
        """For each parameter, a graph that keeps its node alive. Holding the node itself would prevent swaps."""
        self.remove = weakref.finalize(self, _remove, self._hooks)
        _instances[self._key] = self
        self.renew(parameters)

    def renew(self, parameters: Sequence[Tensor]) -> None:
        """Hook each parameter's node if it is new. An earlier node keeps its hook, for the graphs that lead to it."""
        if not self.remove.alive:
            return
        # Leaving inference mode also enables gradients.
        with torch.inference_mode(False), _compat.unguarded(), _compat.undispatched():
            for parameter in parameters:
                if id(parameter) in self._indices:
                    self._hook(self._indices[id(parameter)], parameter.view_as(parameter).grad_fn)

    def _hook(self, index: int, graph: Node | None) -> None:
        if graph is None:  # The parameter is frozen.
            return
        node = graph.next_functions[0][0]
        assert node is not None
        if self._key not in _metadata_of(node):
            _metadata_of(node)[self._key] = index
            self._hooks[index] = graph, node.register_hook(functools.partial(_call, self._method, index))

    def reachable(self, indices: set[int], outputs: Sequence[Tensor]) -> set[int]:
        """Return which of the given parameters are in the autograd graph of `outputs`."""
        missing = set(indices)
        stack = [output.grad_fn for output in outputs if output.grad_fn is not None]
        seen = set(stack)
        while stack and missing:
            node = stack.pop()
            edges = node.next_functions
            if not edges:
                missing.discard(_metadata_of(node).get(self._key))
            for child, _ in edges:
                if child is not None and child not in seen:
                    seen.add(child)
                    stack.append(child)
        return indices - missing


def renew_node_hooks(parameter: Tensor) -> None:
    """Hook the node that a swap has given a parameter."""
    for reference in _instances.valuerefs():
        if (hooks := reference()) is not None:
            hooks.renew([parameter])


def _metadata_of(node: Node) -> dict[str, int]:
    return node.metadata  # type: ignore[return-value]  # PyTorch annotates this property as a method.


def _call(reference: weakref.WeakMethod[Callable[[int], None]], index: int, *_: object) -> None:
    if (method := reference()) is not None:
        method(index)


def _remove(hooks: dict[int, tuple[Node, RemovableHandle]]) -> None:
    for _, handle in hooks.values():
        handle.remove()
    hooks.clear()
