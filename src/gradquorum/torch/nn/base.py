"""The base class of our embedding modules."""

from __future__ import annotations

import torch

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arrays import as_integer
from gradquorum.tables.settings import check_ids
from gradquorum.torch.weights.placeholders.table import AbstractTableWeight


class AbstractEmbedding(torch.nn.Module):
    """An embedding whose weight is a placeholder without values."""

    def __init__(self, weight: AbstractTableWeight, padding_idx: int | None) -> None:
        super().__init__()
        self.weight, (num_rows, self.embedding_dim) = weight, weight.table.shape
        self.num_embeddings = None if weight.table.is_keyed else num_rows
        """The number of rows; None for a keyed table."""
        if padding_idx is not None and weight.table.is_keyed:
            padding_idx = as_integer("padding_idx", check_ids("padding_idx", weight.table, [padding_idx])[0])
        elif padding_idx is not None:
            padding_idx = as_integer("padding_idx", padding_idx)
            if not -num_rows <= padding_idx < num_rows:
                raise InvalidArgumentError(
                    f"padding_idx: expected one of the {num_rows} rows of {weight.member!r}, got {padding_idx}"
                )
            padding_idx %= num_rows
        self.padding_idx = padding_idx


def check_mode(mode: str) -> str:
    """Validate and return a bag's pooling mode."""
    if mode not in ("sum", "mean", "max"):
        raise InvalidArgumentError(f"mode: expected 'sum', 'mean' or 'max', got {mode!r}")
    return mode
