"""Finding the embedding tables of a model."""

from __future__ import annotations

from typing import NamedTuple

import torch

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.weights.keyed.weight import is_keyed

EMBEDDINGS = (torch.nn.Embedding, torch.nn.EmbeddingBag)


class Usage(NamedTuple):
    """A parameter of a model, and the modules that hold it.

    Attributes:
        name: the parameter's name in `named_parameters`.
        weight: the parameter.
        owners: each module that holds the parameter, paired with the parameter's name in that module.
    """

    name: str
    weight: torch.nn.Parameter
    owners: list[tuple[torch.nn.Module, str]]

    @property
    def embeddings(self) -> list[torch.nn.Embedding | torch.nn.EmbeddingBag]:
        """The `nn.Embedding` and `nn.EmbeddingBag` modules that use the parameter as their weight."""
        return [module for module, name in self.owners if isinstance(module, EMBEDDINGS) and name == "weight"]

    @property
    def is_table(self) -> bool:
        """Whether the parameter is an embedding weight that no other kind of layer shares."""
        return len(self.embeddings) == len(self.owners)

    @property
    def padding_rows(self) -> list[int]:
        """The embeddings' padding rows. A stack of tables has one for each table."""
        rows = [row for module in self.embeddings for row in getattr(module, "padding_rows", [module.padding_idx])]
        return [row for row in rows if row is not None]

    @property
    def has_sparse_gradients(self) -> bool:
        """Whether the parameter is a keyed table, or is used only by embeddings with ``sparse=True``."""
        return is_keyed(self.weight) or all(isinstance(one, EMBEDDINGS) and one.sparse for one, _ in self.owners)


def survey(model: torch.nn.Module) -> list[Usage]:
    """Return the usage of each parameter, in the order of `named_parameters`."""
    found = {id(weight): Usage(name, weight, []) for name, weight in model.named_parameters()}
    for module in model.modules():
        for name, weight in module.named_parameters(recurse=False, remove_duplicate=False):
            if id(weight) in found:  # A model may override `named_parameters` to hide some.
                found[id(weight)].owners.append((module, name))
    return list(found.values())


def check_model(model: object) -> None:
    """Raise if `model` is not a module."""
    if not isinstance(model, torch.nn.Module):
        raise InvalidArgumentError(f"model: expected a torch.nn.Module, got {type(model).__name__}")
