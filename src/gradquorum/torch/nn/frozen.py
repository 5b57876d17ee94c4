"""The classes that pickles of frozen models from 0.4.0 name. Today a frozen module keeps its own class."""

from __future__ import annotations

from gradquorum.torch.nn.frozen_table import FrozenTable
from gradquorum.torch.nn.keyed import KeyedEmbedding, KeyedEmbeddingBag

__all__ = ["FrozenEmbedding", "FrozenEmbeddingBag", "FrozenTable"]


class FrozenEmbedding(KeyedEmbedding):
    """A frozen `KeyedEmbedding`."""

    _frozen_name = "frozen"


class FrozenEmbeddingBag(KeyedEmbeddingBag):
    """A frozen `KeyedEmbeddingBag`."""

    _frozen_name = "frozen"
