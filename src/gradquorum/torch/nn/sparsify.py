"""`sparsify`: sparse updates for the embedding tables of an ordinary model."""

from __future__ import annotations

import logging
from typing import TypeVar, cast

import torch
from torch import Tensor, nn

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arguments import check_count
from gradquorum.torch.kernels.devices import is_on_gpu
from gradquorum.torch.kernels.gpu_limits import why_no_gpu_kernels
from gradquorum.torch.kernels.sizes import is_small_on_gpu
from gradquorum.torch.report import ledger
from gradquorum.torch.survey import survey
from gradquorum.torch.tensors import SUPPORTED_DTYPES
from gradquorum.torch.weights.optimizer_check import watch_optimizers
from gradquorum.torch.weights.sparsified.alignment import try_align
from gradquorum.torch.weights.sparsified.cuda_graphs import watch_cuda_graphs_from_now_on
from gradquorum.torch.weights.sparsified.kept import unwatch_kept_tensors
from gradquorum.torch.weights.sparsified.self_check import passes_check
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight, make_plain, make_sparsified

M = TypeVar("M", bound=nn.Module | Tensor)

SMALL_TABLE = 1 << 18
"""The default of `min_numel` on the CPU. For a smaller table, a fused update of all rows is faster than sparsifying."""

_logger = logging.getLogger("gradquorum")


def sparsify(model: M, *, defer: bool = True, min_numel: int | None = None) -> M:
    """Speed up training of a model's embeddings by processing only the rows that a batch touches. Return the model.

    The model is modified in place, and results match PyTorch's up to rounding. The weight of each `torch.nn.Embedding`
    and `EmbeddingBag` stays the same object, so you can create the optimizer before or after this call. The gradient of
    a lookup stores only the touched rows, although `.grad` still behaves like a dense tensor.

    With `Adam` and `AdamW` from `gradquorum.torch.optim`, the update of a row without a gradient is deferred, and the
    row is brought up to date when it is needed. This is lazy evaluation of dense Adam. Unlike LazyAdam, it skips no
    update.

    These operations stay fast:

    * Lookups with `nn.Embedding`, `nn.EmbeddingBag`, their functional forms, ``weight[ids]`` or `index_select`.
      Lookups with `scale_grad_by_freq` are the exception.
    * Evaluation. Once the lookups since the last step have read about as many rows as the table has, all deferred
      updates are applied.
    * Assignments to rows, such as ``weight.data[0] = 0``.
    * On `.grad`: clipping, scaling, ``grad[ids] = 0``, `norm`, `sum`, `mean`, `min` and `max`.

    Any other operation on a weight works as before, but may cost a pass over the table.

    A long evaluation or a read of the whole table applies deferred updates early. This can change the rounding of later
    results.

    Only float32 and float64 tables on the CPU or a GPU, with at least `min_numel` elements, are sparsified. A table
    with another dtype or device is skipped with a log message at level INFO. You may move the model afterward. On a
    GPU, the environment variable ``GRADQUORUM_GPU`` must be 1.

    A deep copy of the model is sparsified too. A pickle or a new `state_dict` contains plain tensors. A `state_dict`
    that you keep follows the weights, as in PyTorch, and updates stay sparse.

    Args:
        model: any module, or a single parameter that is a table. Call `sparsify` before wrapping the model in
            `DistributedDataParallel`. Calling it again is harmless.
        defer: whether updates may be deferred. False brings all rows up to date and keeps them up to date, for code
            that reads a table's memory directly, bypassing PyTorch.
        min_numel: the minimum number of elements of a table to sparsify. None means 262,144 on the CPU and
            134,217,728 on a GPU, because a smaller table is usually faster unmodified.
            A table that is already sparsified stays sparsified. Use the same value on every
            DDP rank.

    Raises:
        InvalidArgumentError: an argument is invalid. Nothing has changed.

    Example:
        >>> import torch
        >>> from gradquorum.torch import optim, sparsify
        >>> table = sparsify(torch.nn.Embedding.from_pretrained(torch.zeros(300_000, 1), freeze=False))
        >>> optimizer = optim.Adam(table.parameters(), lr=1.0)
        >>> for row in range(3):
        ...     optimizer.zero_grad()
        ...     table(torch.tensor(row)).backward()
        ...     optimizer.step()
        >>> table.weight.detach()[:4].ravel()  # as with torch.optim.Adam, momentum has kept moving earlier rows
        tensor([-2.1880, -1.3194, -0.6388,  0.0000])
    """
    tables = _tables_of(model)
    if not isinstance(defer, bool):
        raise InvalidArgumentError(f"defer: expected True or False, got {defer!r}")
    if min_numel is not None:
        min_numel = check_count("min_numel", min_numel, or_none=True)
    if not tables:
        _logger.warning(
            "sparsify changes nothing, as the model has no nn.Embedding or nn.EmbeddingBag; if a table is a bare "
            "nn.Parameter, pass that parameter to sparsify"
        )
    for name, weight in tables.items():
        sparsify_table(name, weight, defer=defer, min_numel=min_numel)
    return model


def sparsify_table(name: str, weight: Tensor, *, defer: bool = True, min_numel: int | None = None) -> None:
    """Sparsify one table. See `sparsify` for the options."""
    if type(weight) is not SparsifiedWeight:
        _convert(name, weight, min_numel)
    if type(weight) is SparsifiedWeight:
        try_align(weight)
        watch_optimizers()
        watch_cuda_graphs_from_now_on()
        weight.policy.log.name = name
        # Under `gradquorum run`, this callback turns a table back into a plain parameter during evaluation. Clear it,
        # because a table that the user has sparsified explicitly must stay sparsified.
        weight.policy.release_if_idle = None
        weight.policy.defers = defer
        if not defer:
            weight.deferred.flush()


def unsparsify(model: M) -> M:
    """Undo `sparsify`: bring all rows up to date, restore plain parameters, and return the model.

    The parameters stay the same objects, with their gradients and hooks, so the optimizer keeps working. Call this
    before a strict `torch.export` or ``aot_compile``.

    A weight cannot become a plain parameter while TorchScript, `DistributedDataParallel` or a view holds it. In that
    case a warning names the weight, and its updates are no longer deferred.

    Args:
        model: any module, or a single parameter. Parameters that are not sparsified are unchanged.

    Raises:
        InvalidArgumentError: `model` is neither a module nor a parameter. Nothing has changed.

    Example:
        >>> import torch
        >>> from gradquorum.torch import sparsify, unsparsify
        >>> table = sparsify(torch.nn.Embedding(100_000, 8))
        >>> type(unsparsify(table).weight)
        <class 'torch.nn.parameter.Parameter'>
    """
    for name, weight in _tables_of(model).items():
        if type(weight) is SparsifiedWeight and not make_plain(weight):
            weight.policy.defers = False
            _logger.warning(
                "%s: its updates are no longer deferred, but it is not a plain parameter yet, because a view, a graph, "
                "TorchScript or DistributedDataParallel holds it; delete that object, and call unsparsify again",
                name,
            )
    unwatch_kept_tensors()
    return model


def is_small(weight: Tensor, *, has_penalty: bool = False) -> bool:
    """Return whether a parameter is too small to gain from `sparsify`.

    With Adam's L2 penalty, every update is a full one. Only the dense gradient is then saved, which takes a larger
    table to pay off. The decision depends on the size and not on measured speed, so that runs are deterministic.
    """
    if is_on_gpu(weight):
        return is_small_on_gpu(weight)
    return weight.numel() < (4 * SMALL_TABLE if has_penalty else SMALL_TABLE)


def _tables_of(model: object) -> dict[str, Tensor]:
    if isinstance(model, nn.Module):
        return {one.name: one.weight for one in survey(model) if one.embeddings or type(one.weight) is SparsifiedWeight}
    if not isinstance(model, nn.Parameter):
        raise InvalidArgumentError(f"model: expected a torch.nn.Module or Parameter, got {type(model).__name__}")
    return {f"a table of shape {list(model.shape)}": model}


def _skip(name: str, reason: str) -> None:
    _logger.info("%s: sparsify skips this table, because %s", name, reason)
    ledger.why_no_table = f"sparsify skipped {name}: {reason}"


def _convert(name: str, weight: Tensor, min_numel: int | None) -> None:
    is_matrix = type(weight) is nn.Parameter and weight.layout is torch.strided and weight.ndim == 2
    if not (is_matrix and weight.dtype in SUPPORTED_DTYPES and (weight.is_cpu or weight.is_cuda)):
        _skip(name, f"it is not a plain float32 or float64 matrix on a CPU or GPU; its dtype is {weight.dtype}")
        return
    if is_small(weight) if min_numel is None else weight.numel() < min_numel:
        return
    if is_on_gpu(weight) and (reason := why_no_gpu_kernels(weight)):
        _skip(name, reason.replace("\n", ". "))
    elif not passes_check():
        return
    elif make_sparsified(weight):
        cast(SparsifiedWeight, weight).policy.min_numel = min_numel
    else:
        _logger.warning(
            "%s: sparsify skips this table, because it is in use; call sparsify before the model is wrapped or run",
            name,
        )
