"""`freeze`: an inference copy of a model that any runtime can serve.

Exporters cannot handle a hash table, so the copy stores a keyed table's rows in plain tensors.
"""

from __future__ import annotations

import copy
from typing import cast

from torch import nn

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.copying import copying
from gradquorum.torch.nn.frozen_table import FrozenTable
from gradquorum.torch.nn.fuse import HOOK_KEY
from gradquorum.torch.nn.keyed import AbstractKeyedEmbedding
from gradquorum.torch.sharding.weight import ShardedTable
from gradquorum.torch.survey import Usage, check_model, survey
from gradquorum.torch.weights.base import MemberWeight
from gradquorum.torch.weights.keyed.weight import KeyedWeight, is_keyed
from gradquorum.torch.weights.placeholders.remote import AbstractPoolTable
from gradquorum.torch.weights.placeholders.table import AbstractTableWeight
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight


def freeze(model: nn.Module) -> nn.Module:
    """Return a copy of a model for inference, in which keyed tables are plain tensors. The model is unchanged.

    The copy computes the same outputs as the model in `eval()` mode, except that embedding bags may differ by rounding.
    `torch.export` and `torch.onnx.export` accept the copy, also with a dynamic batch size, and the exported model runs
    without gradquorum. The copy is in `eval()` mode and requires no gradients. It has none of gradquorum's training
    speedups. Its modules keep their classes. Its keyed embeddings are read-only: their `assign` and `remove` methods
    raise.

    An exported embedding bag does not validate its offsets. With `include_last_offset`, a `torch.export` program
    requires at least two bags, as it does for `nn.EmbeddingBag`.

    In PyTorch versions that have TorchScript, `torch.jit.trace` accepts the copy, but `torch.jit.script` does not. A
    trace of the original model, as made by TensorBoard's `add_graph`, reads the hash tables and cannot be saved.

    Args:
        model: any module, including the model of an open `WorkerPool`. Its tables must fit into this process's memory.

    Raises:
        InvalidArgumentError: the model cannot be copied, or a parameter's values are missing (on the ``meta`` device)
            or stored in `gq.Parameters`. Also raised if a module other than a keyed embedding holds the weight of a
            keyed table.

    Example:
        >>> import torch, gradquorum as gq
        >>> users = gq.torch.KeyedEmbedding(1)
        >>> users.assign([-7, 2**62], [[1.0], [2.0]])
        >>> gq.torch.freeze(users)(torch.tensor([2**62, 8])).tolist()
        [[2.0], [0.0]]
    """
    check_model(model)
    memo: dict[int, object] = {}
    keyed: list[tuple[AbstractKeyedEmbedding, FrozenTable]] = []
    for usage in survey(model):
        _check_has_values(usage)
        weight = usage.weight
        if is_keyed(weight):
            table = FrozenTable(cast(AbstractTableWeight, weight).export_rows(None)).to(weight.device, weight.dtype)
            memo[id(weight)] = nn.Parameter(table.rows[:0].clone())  # A placeholder, so `deepcopy` skips the table.
            keyed += [(module, table) for module in _keyed_owners(usage)]
        elif isinstance(weight, AbstractPoolTable):
            memo[id(weight)] = nn.Parameter(weight.export())
        elif isinstance(weight, SparsifiedWeight):
            memo[id(weight)] = nn.Parameter(weight.detach().clone())
    with copying(model, memo, {}):
        frozen = copy.deepcopy(model, memo)
        for owner, table in keyed:
            # `owner` is already in `memo`, so `deepcopy` returns its counterpart in `frozen`.
            copy.deepcopy(owner, memo)._use_frozen_table(table, owner)  # noqa: SLF001
    for module in frozen.modules():
        for hooks in _compat.call_hooks(module):
            if HOOK_KEY in hooks:  # We added this hook to speed up the training of an embedding bag.
                del hooks[HOOK_KEY]
    frozen.requires_grad_(False)
    frozen.train(False)
    return frozen


def _check_has_values(usage: Usage) -> None:
    """Raise if a parameter is on ``meta``, or if its values are stored in `Parameters`."""
    weight = usage.weight
    if type(weight) is ShardedTable:
        weight.raise_no_values("freeze")
    if isinstance(weight, AbstractPoolTable):
        weight.check_loaded("freeze")
    if weight.is_meta:
        raise InvalidArgumentError(
            f"model: {usage.name}: this parameter is on the meta device and has no values; freeze the model while its "
            "pool is open, or load a checkpoint into a model on the CPU"
        )
    if isinstance(weight, MemberWeight) and not isinstance(weight, (KeyedWeight, AbstractPoolTable)):
        raise InvalidArgumentError(
            f"model: {usage.name}: the values are stored in Parameters, not in the model; copy them into an ordinary "
            "model with gq.torch.load_parameters, and freeze that model"
        )


def _keyed_owners(usage: Usage) -> list[AbstractKeyedEmbedding]:
    """Return the keyed embeddings that hold a keyed table. Raise if any other module holds the table."""
    owners = []
    for module, attribute in usage.owners:
        if not isinstance(module, AbstractKeyedEmbedding) or attribute != "weight":
            raise InvalidArgumentError(
                f"model: {usage.name}: only a keyed embedding may hold the weight of a keyed table, but it is also "
                f"stored as {type(module).__name__}.{attribute}; store the embedding module there instead of its weight"
            )
        owners.append(module)
    return owners
