"""Runs `loss_of` and the backward pass for one batch, in a worker or in the chief."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import torch
from torch import Tensor, nn

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.workers.pool.captures import foreign_tensor, name_in


class Loss:
    """The user's function with its model. It rejects a loss whose gradient would be lost."""

    def __init__(
        self,
        function: Callable[..., object],
        model: nn.Module,
        parameters: Mapping[str, Tensor],
        reached: Iterable[object],
    ) -> None:
        """`parameters` are the model's. The other trainable tensors are in `reached`, a `Reach.leaves`."""
        self._function = function
        self._model = model
        self._parameters = parameters
        self._foreign = [one for one in reached if isinstance(one, Tensor) and one.is_leaf]
        self._is_first = True

    def forward(self, batch: object, share: float, autocast_dtype: torch.dtype | None) -> tuple[Tensor, object]:
        """Return a batch's loss and its output. `share` is the batch's weight in the step's mean."""
        # The chief may be inside the user's autocast context, whose cache would keep outdated parameter values.
        with torch.autocast("cpu", autocast_dtype, enabled=autocast_dtype is not None, cache_enabled=False):
            returned = self._function(self._model, batch)
        loss, output = returned if isinstance(returned, tuple | list) and len(returned) == 2 else (returned, None)
        loss = _checked_loss(loss, needs_gradient=share > 0)
        if any(parameter.grad is not None for parameter in self._parameters.values()):
            raise InvalidArgumentError(
                "loss_of computed gradients, but must only return the loss; remove its backward() call, "
                "because the pool runs the backward pass"
            )
        if self._is_first:
            self._check_leaves(loss)
            self._is_first = False
        return loss, output

    def backward(self, loss: Tensor, share: float, *, retain_graph: bool = False) -> dict[str, Tensor]:
        """Return the gradients of a batch's share of the mean loss. The parameters are left without gradients."""
        if share > 0:  # A batch with weight 0 may be empty and have a NaN loss.
            (loss * share).backward(retain_graph=retain_graph)
        if any(one.grad is not None for one in self._foreign):
            self._check_leaves(loss)
        gradients = {name: one.grad for name, one in self._parameters.items() if one.grad is not None}
        for name in gradients:
            self._parameters[name].grad = None
        return gradients

    def _check_leaves(self, loss: Tensor) -> None:
        """Reject a loss that trains a tensor outside the model, such as a parameter of a model in a global variable."""
        foreign = set(map(id, self._foreign))
        own = set(map(id, self._model.parameters()))  # The function may have added a parameter.
        nodes = [loss.grad_fn]
        seen = set()
        while nodes:
            node = nodes.pop()
            if node is not None and node not in seen:
                seen.add(node)
                leaf = getattr(node, "variable", None)
                if id(leaf) not in own and (id(leaf) in foreign or isinstance(leaf, nn.Parameter)):
                    raise foreign_tensor(f"loss_of: {name_in(self._function, leaf)}", leaf)
                nodes += [following for following, _ in node.next_functions]


def _checked_loss(loss: object, needs_gradient: bool) -> Tensor:
    if not isinstance(loss, Tensor) or loss.numel() != 1 or not loss.is_floating_point():
        got = f"a {loss.dtype} tensor {list(loss.shape)}" if isinstance(loss, Tensor) else type(loss).__name__
        raise InvalidArgumentError(
            f"loss_of: expected it to return a tensor with one element, or (loss, anything); got {got}. For the losses "
            "of several examples, return their mean()"
        )
    if needs_gradient and not loss.requires_grad:
        raise InvalidArgumentError(
            "loss_of: expected a loss that depends on the model's parameters, got one that does not require grad; "
            "do not detach it, and leave backward() to the pool. Use weight 0 for a batch without examples"
        )
    return loss
