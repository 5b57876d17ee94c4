"""Classes that exist only to unpickle models from gradquorum 0.4.0, whose `freeze` replaced the keyed embeddings."""

from __future__ import annotations

from gradquorum.torch.nn.frozen_table import FrozenTable
from gradquorum.torch.nn.keyed import KeyedEmbedding, KeyedEmbeddingBag

__all__ = ["FrozenEmbedding", "FrozenEmbeddingBag", "FrozenTable"]


class FrozenEmbedding(KeyedEmbedding):
    """The inference copy of a `KeyedEmbedding`."""

    _frozen_name = "frozen"  # The name of the attribute that holds the rows, as a `FrozenTable`.


class FrozenEmbeddingBag(KeyedEmbeddingBag):
    """The inference copy of a `KeyedEmbeddingBag`."""

    _frozen_name = "frozen"
