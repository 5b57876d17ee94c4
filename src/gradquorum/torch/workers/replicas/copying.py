"""Copies a model for `make_replica`, and replaces some of its parameters in the copy."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.copying import copying
from gradquorum.torch.nn.fuse import HOOK_KEY
from gradquorum.torch.survey import EMBEDDINGS
from gradquorum.torch.weights.base import MemberWeight
from gradquorum.torch.workers.replicas.embeddings import Embedding, EmbeddingBag
from gradquorum.torch.workers.replicas.table import TableWeight

_BASE_MODULE_ATTRIBUTES = frozenset(vars(torch.nn.Module()))


def copy_with(model: Any, weights: Mapping[str, MemberWeight]) -> Any:
    """Return a deep copy of a model in which the given weights replace the parameters with the same names.

    The weights inherit the parameters' hooks and attributes. An embedding that gets a `TableWeight` is replaced with
    gradquorum's own `Embedding` or `EmbeddingBag`.

    Raises:
        InvalidArgumentError: the copy would not behave like the model.
    """
    named = dict(model.named_parameters())
    memo: dict[int, Any] = {id(named[name]): weight for name, weight in weights.items()}
    tables = []
    for path, module in model.named_modules():
        if isinstance(module, _compat.SCRIPT_MODULE) and any(id(one) in memo for one in module.parameters()):
            raise InvalidArgumentError(
                f"{path or 'model'}: the parameters of a TorchScript module cannot be replaced; pass the original "
                "module, before scripting or tracing"
            )
        if isinstance(module, EMBEDDINGS) and isinstance(weight := memo.get(id(_weight_of(module))), TableWeight):
            memo[id(module)] = stand_in(path, module, weight)
            tables.append(module)
    with copying(model, memo, {name: named[name] for name in weights}):
        copied = copy.deepcopy(model, memo)
        for module in tables:  # Copy each embedding's attributes to its replacement, as other code may read them.
            own = {name: value for name, value in vars(module).items() if name not in _BASE_MODULE_ATTRIBUTES}
            vars(memo[id(module)]).update(copy.deepcopy(own, memo))
        for name, weight in weights.items():
            weight.adopt(named[name], memo)
    return copied


def _weight_of(module: Any) -> Any:
    """Return an embedding's weight if it is a parameter, without evaluating a parametrization."""
    return dict(module.named_parameters(recurse=False)).get("weight")


def stand_in(path: str, module: Any, weight: TableWeight) -> Any:
    """Return our replacement for a PyTorch embedding.

    Raises:
        InvalidArgumentError: the embedding does more than look up rows.
    """
    is_bag = isinstance(module, torch.nn.EmbeddingBag)
    hooks: list[Mapping[int, object]] = [*_compat.call_hooks(module)]
    # Hooks on the weight of a dense embedding expect a dense gradient, but the replacement's gradient is sparse.
    if not module.sparse:
        hooks.append(_compat.gradient_hooks(module.weight)[0])
    is_plain = getattr(module.forward, "__func__", None) is EMBEDDINGS[is_bag].forward
    # Ignore the hooks that `gradquorum.torch.fuse` registers under HOOK_KEY, because they do not change results.
    has_hooks = any(key != HOOK_KEY for each in hooks for key in each)
    if not is_plain or has_hooks or len([*module.parameters(), *module.buffers(), *module.children()]) > 1:
        raise InvalidArgumentError(
            f"{path or 'model'}: expected a plain embedding, got a {type(module).__name__} with a custom forward, "
            f"hooks or extra tensors; move them to a parent module, or pass whole=[{path!r}] to fetch the whole table"
        )
    options = {"mode": module.mode, "include_last_offset": module.include_last_offset} if is_bag else {}
    ours = (EmbeddingBag if is_bag else Embedding)(
        weight.params, weight.member, padding_idx=module.padding_idx, **options
    )
    ours.weight = weight  # Tied modules share the weight.
    added = {name for name in dir(type(module)) if name[:2] != "__"} - {*dir(ours)}
    # Record the attributes that the replacement lacks, so that accessing one gives a helpful error.
    ours._replaces = path, frozenset(added)  # noqa: SLF001
    return ours.train(module.training).to("cpu" if module.weight.is_meta else module.weight.device)
