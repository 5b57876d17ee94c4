"""Group specs for the parameters of a module."""

from __future__ import annotations

from typing import Any

import torch

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.specs import DenseSpec, Reduction, SparseSpec
from gradquorum.torch.arguments import check_parameters, form_of
from gradquorum.torch.keyed_weight import is_keyed


def module_specs(module: torch.nn.Module, reduction_type: Reduction = "MEAN") -> dict[str, SparseSpec | DenseSpec]:
    """Return the members of a group for the gradients of a module, by the names of its parameters.

    Keyed tables get a `SparseSpec`. So do those of `Embedding` and `EmbeddingBag` with ``sparse=True``, unless another
    kind of layer shares them. Other parameters get a `DenseSpec`, and frozen ones are left out. `apply_grad` accepts
    dense and sparse gradients for either kind; the kind decides the layout of the merged gradient.

    Args:
        module: with parameters that have their shapes. It is not changed.
        reduction_type: of all members, as for `SparseConditionalAccumulator`.

    Raises:
        InvalidArgumentError: it is no module, nothing in it can be trained, or a lazy module has not run yet.

    Example:
        >>> import torch, gradquorum as gq, gradquorum.torch as gqt
        >>> model = torch.nn.Sequential(torch.nn.Embedding(10, 2, sparse=True), torch.nn.Linear(2, 1, bias=False))
        >>> gqt.module_specs(model)
        {'0.weight': SparseSpec(float32, shape=(10, 2), MEAN), '1.weight': DenseSpec(float32, shape=(1, 2), MEAN)}
        >>> group = gq.AccumulatorGroup(gqt.module_specs(model))
        >>> model(torch.tensor([7, 1])).sum().backward()
        >>> gqt.apply_grad(group, dict(model.named_parameters()))
        ApplyReceipt(ACCEPTED, step=0, num_accumulated=1)
        >>> gqt.assign_grads(dict(model.named_parameters()), group.take(1))
    """
    if not isinstance(module, torch.nn.Module):
        raise InvalidArgumentError(f"module: expected a torch.nn.Module, got {type(module).__name__}")
    trained = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    check_parameters(trained.values())
    sparse = sparse_tables(module)
    specs: dict[str, SparseSpec | DenseSpec] = {}
    for name, parameter in trained.items():
        shape, dtype = form_of(parameter)
        is_sparse = id(parameter) in sparse
        specs[name] = (
            sparse_spec(parameter, dtype, reduction_type) if is_sparse else DenseSpec(dtype, shape, reduction_type)
        )
    return specs


def sparse_spec(parameter: Any, dtype: Any, reduction_type: Reduction) -> SparseSpec:
    """Return the member for the sparse gradients of a parameter."""
    shape, keyed = tuple(parameter.shape), is_keyed(parameter)
    return SparseSpec(dtype, (None, *shape[1:]) if keyed else shape, reduction_type, keyed=keyed)


def sparse_tables(module: torch.nn.Module) -> set[int]:
    """Return the `id` of each keyed table, and of each parameter that only embeddings with ``sparse=True`` have."""
    sparse: set[int] = set()
    dense: set[int] = set()
    for part in module.modules():
        has_sparse = isinstance(part, torch.nn.Embedding | torch.nn.EmbeddingBag) and part.sparse
        (sparse if has_sparse else dense).update(map(id, part.parameters(recurse=False)))
    keyed = {id(parameter) for parameter in module.parameters() if is_keyed(parameter)}
    return keyed | (sparse - dense)  # one that is shared with another kind of layer gets dense gradients from that
