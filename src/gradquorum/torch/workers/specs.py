"""Describes a model's gradients for an `AccumulatorGroup`."""

from __future__ import annotations

import torch

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.specs import DenseSpec, Reduction, SparseSpec
from gradquorum.torch.survey import survey
from gradquorum.torch.tensors import check_parameters, form_of
from gradquorum.torch.weights.keyed.weight import is_keyed


def module_specs(
    module: torch.nn.Module, reduction_type: Reduction = "MEAN_BY_COUNT"
) -> dict[str, SparseSpec | DenseSpec]:
    """Return the `AccumulatorGroup` member specs for a module's gradients, keyed by parameter name.

    Keyed tables get a `SparseSpec`. So do the weights of `Embedding` and `EmbeddingBag` with ``sparse=True``, unless
    another kind of layer shares them. Other parameters get a `DenseSpec`. Any parameter with ``requires_grad=False`` is
    omitted. `apply_grad` accepts dense and sparse gradients for either kind of spec. The spec decides whether the
    accumulated result is sparse or dense.

    Args:
        module: a module whose parameters are initialized. It is not modified.
        reduction_type: how each member's sum of gradients is divided, as for `SparseConditionalAccumulator`. The
            default gives the gradient of the mean loss.

    Raises:
        InvalidArgumentError: `module` is not a module, has no trainable parameter, or has an uninitialized lazy module.

    Example:
        >>> import torch, gradquorum as gq, gradquorum.torch as gqt
        >>> model = torch.nn.Sequential(torch.nn.Embedding(10, 2, sparse=True), torch.nn.Linear(2, 1, bias=False))
        >>> for name, spec in gqt.module_specs(model).items():
        ...     print(name, spec)
        0.weight SparseSpec(float32, shape=(10, 2), MEAN_BY_COUNT)
        1.weight DenseSpec(float32, shape=(1, 2), MEAN_BY_COUNT)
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


def sparse_spec(parameter: torch.Tensor, dtype: torch.dtype, reduction_type: Reduction) -> SparseSpec:
    """Return the member spec for a parameter's sparse gradients."""
    shape, keyed = tuple(parameter.shape), is_keyed(parameter)
    return SparseSpec(dtype, (None, *shape[1:]) if keyed else shape, reduction_type, keyed=keyed)


def sparse_tables(model: torch.nn.Module) -> set[int]:
    """Return ``id(parameter)`` for each parameter whose gradients are expected to be sparse."""
    return {id(usage.weight) for usage in survey(model) if usage.has_sparse_gradients}


def is_running_statistic(module: torch.nn.Module, name: str) -> bool:
    """Return whether a module's buffer is a moving average like those of `BatchNorm`, which may miss some batches."""
    return "momentum" in vars(module) and name.startswith(("running_", "num_batches_tracked"))
