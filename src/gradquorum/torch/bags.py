"""Gathering rows and summing them into bags, as `nn.EmbeddingBag` does.

Summing rows into bags is a multiplication by a sparse matrix. A gather is the special case with one id in each bag. The
backward pass multiplies by the transposed matrix: for each unique id, it sums the gradients of the bags that contain
the id. So the backward pass allocates one row per unique id, not one per occurrence. Its result is bitwise identical
for any number of threads.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.core.engine import engine_name, get_engine
from gradquorum.core.engine.records import IdGroups
from gradquorum.core.inputs.frameworks import with_memory
from gradquorum.torch.kernels.choice import kernels_for
from gradquorum.torch.tensors import as_sparse, not_compiled, take_saved


class Bags(NamedTuple):
    """Bags of rows. The fields are the arguments of the engine's `sum_bags` kernel."""

    ids: NDArray[np.int64]
    bounds: NDArray[np.int64] | None
    """Bag `i` is `ids[bounds[i] : bounds[i + 1]]`. None means that each id is its own bag."""
    weights: NDArray[Any] | None = None
    """A factor for each entry of `ids`, like the `per_sample_weights` of `nn.EmbeddingBag`."""

    def without(self, padding: int | None) -> Bags:
        """Return the same bags without the padding id."""
        if padding is None or self.bounds is None:
            return self
        kept = np.flatnonzero(self.ids != padding)
        return Bags(self.ids[kept], kept.searchsorted(self.bounds), _select_weights(self.weights, kept))

    def transposed(self, groups: IdGroups) -> Bags:
        """Return, for each unique id, the bags that contain that id. `groups` says which of `self.ids` are equal."""
        owners = groups.order
        if self.bounds is not None:
            owners = np.bincount(self.bounds[1:], minlength=len(owners)).cumsum().take(owners)
        return Bags(owners, groups.bounds, _select_weights(self.weights, groups.order))

    def divisors(self, like: Any) -> Any:
        """Return the divisors that turn the sums into means, with the shape `[bags, 1]` and the dtype of `like`."""
        assert self.bounds is not None
        sizes = np.maximum(self.bounds[1:] - self.bounds[:-1], 1)
        return torch.as_tensor(sizes[:, None], dtype=like.dtype, device="cpu")

    def sum(self, rows: Any) -> NDArray[Any]:
        """Return each bag's sum, given the rows as a tensor `[n, dim]`."""
        table, threads = np.ascontiguousarray(with_memory(rows).numpy(force=True)), torch.get_num_threads()
        if self.bounds is None:
            return get_engine().gather_rows(table, self.ids, threads)
        return get_engine().sum_bags(table, self.ids, self.bounds, self.weights, threads)


def _select_weights(weights: NDArray[Any] | None, places: NDArray[Any]) -> NDArray[Any] | None:
    return None if weights is None else weights.take(places)


def sum_bags(rows: Any, bags: Bags, transposed: Bags) -> Any:
    """Return the sums of bags as a tensor `[bags, dim]`, which autograd can differentiate any number of times.

    `transposed` is the result of `Bags.transposed`, for the backward pass.
    """
    return _Sum.apply(rows, bags, transposed)


def sum_bags_backward(grad: torch.Tensor, transposed: Bags, bags: Bags) -> Any:
    """Return the gradient of the rows, given that of the sums, `[..., dim]`."""
    grad = grad.reshape(grad.shape[:-1].numel(), grad.shape[-1])
    if torch.is_grad_enabled():  # The pass has ``create_graph=True``.
        return sum_bags(grad, transposed, bags)
    return torch.from_numpy(transposed.sum(grad))


class _Sum(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, rows: Any, bags: Bags, transposed: Bags) -> Any:
        ctx.saved = transposed, bags
        ctx.set_materialize_grads(False)
        return torch.from_numpy(bags.sum(rows))

    @staticmethod
    @not_compiled
    def backward(ctx: Any, grad: Any) -> tuple[Any, ...]:
        saved = take_saved(ctx)
        if grad is None:
            return None, None, None
        return sum_bags_backward(grad, *saved), None, None


def coalesced(grad: Any) -> Any:
    """Return `grad.coalesce()`, computed faster. The result may share its memory."""
    kernels = kernels_for(grad) if grad.ndim == 2 and grad.sparse_dim() == 1 else None
    if grad.is_coalesced() or grad.requires_grad or kernels is None or engine_name != "native":
        return grad.coalesce()
    return as_sparse(*kernels.coalesce(grad), grad.shape)
