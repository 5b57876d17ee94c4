"""`sparsify`: the tables of an ordinary model at the cost of their touched rows."""

from __future__ import annotations

import logging
from typing import TypeVar

import torch

from gradquorum.core.engine import engine_name
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.modules import Usage, check_model, survey
from gradquorum.torch.tensors import COVERED_DTYPES
from gradquorum.torch.weights.sparsified import SparsifiedWeight

M = TypeVar("M", bound=torch.nn.Module)

SMALL_TABLE = 1 << 15
"""A table with fewer elements is left alone: its dense gradient costs less than our bookkeeping."""

_logger = logging.getLogger("gradquorum")


def sparsify(model: M, *, defer: bool = True) -> M:
    """Make training a model's embeddings cost time by the touched rows. Change it in place, and return it.

    The results stay PyTorch's, up to rounding. The weight of each `torch.nn.Embedding` and `EmbeddingBag` stays the
    same object, so the optimizer may be made before or after. A lookup's gradient holds only its rows, though `.grad`
    looks as it did. Under `Adam` and `AdamW` of `gradquorum.torch.optim`, rows without a gradient wait, and catch up
    when they are needed. Any other use of a weight works as before. ``docs/optimizers.md`` says which uses are slow.

    Only float32 and float64 tables on the CPU with at least 32,768 numbers are changed. A deep copy of the model is
    sparsified too; a pickle or a `state_dict` has plain tensors.

    Args:
        model: any module. Call this before wrapping it in `DistributedDataParallel`. Calling it again does no harm.
        defer: False brings all rows up to date and keeps them so, for code that reads the memory behind PyTorch's back.

    Raises:
        InvalidArgumentError: an argument is invalid. Nothing has changed.

    Example:
        >>> import torch
        >>> from gradquorum.torch import optim, sparsify
        >>> table = sparsify(torch.nn.Embedding.from_pretrained(torch.zeros(100_000, 1), freeze=False))
        >>> optimizer = optim.Adam(table.parameters(), lr=1.0)
        >>> for row in range(3):
        ...     optimizer.zero_grad()
        ...     table(torch.tensor(row)).backward()
        ...     optimizer.step()
        >>> table.weight.detach()[:4].ravel()  # as with torch.optim.Adam, momentum has moved the resting rows
        tensor([-2.1880, -1.3194, -0.6388,  0.0000])
    """
    check_model(model)
    if not isinstance(defer, bool):
        raise InvalidArgumentError(f"defer: expected True or False, got {defer!r}")
    tables = [usage for usage in survey(model) if usage.embeddings]
    if not tables:
        _logger.warning("sparsify changes nothing, as the model has no nn.Embedding or nn.EmbeddingBag")
    for usage in tables:
        if type(usage.weight) is not SparsifiedWeight:
            _convert(usage)
        if type(usage.weight) is SparsifiedWeight:
            usage.weight.policy.name = usage.name
            usage.weight.policy.defers = defer
            if not defer:
                usage.weight.waiting.end()
    return model


def _convert(usage: Usage) -> None:
    weight = usage.weight
    is_covered = type(weight) is torch.nn.Parameter and weight.is_cpu and weight.dtype in COVERED_DTYPES
    if not is_covered or weight.layout is not torch.strided or engine_name != "native":
        _logger.info(
            "%s: sparsify needs the native engine and a Parameter of float32 or float64 on the CPU, and leaves this "
            "table as it is",
            usage.name,
        )
        return
    if weight.numel() < SMALL_TABLE:
        return
    content = SparsifiedWeight(weight.detach(), weight.requires_grad)
    content.grad = weight.grad
    vars(content).update(vars(weight))
    try:
        torch.utils.swap_tensors(weight, content)
    except RuntimeError as error:
        _logger.warning(
            "%s: sparsify leaves this table as it is, because it is in use (%s); call sparsify before the model is "
            "wrapped, compiled or run",
            usage.name,
            error,
        )
        return
    _compat.renew_gradient_hooks(weight)
