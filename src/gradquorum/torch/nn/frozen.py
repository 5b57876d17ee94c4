"""Classes for unpickling the models that `freeze` returned in 0.4.0. In later versions, a module keeps its class."""

from __future__ import annotations

from gradquorum.torch.nn.frozen_table import FrozenTable
from gradquorum.torch.nn.keyed import KeyedEmbedding, KeyedEmbeddingBag

__all__ = ["FrozenEmbedding", "FrozenEmbeddingBag", "FrozenTable"]


class FrozenEmbedding(KeyedEmbedding):
    """The inference copy of a `KeyedEmbedding`."""

    _frozen_name = "frozen"


class FrozenEmbeddingBag(KeyedEmbeddingBag):
    """The inference copy of a `KeyedEmbeddingBag`."""

    _frozen_name = "frozen"
