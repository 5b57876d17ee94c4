"""`Embedding` and `EmbeddingBag` for tables that are stored in `Parameters`."""

from __future__ import annotations

from typing import Any

import torch

from gradquorum.api.parameters import Parameters
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.nn.base import AbstractEmbedding, check_mode
from gradquorum.torch.tensors import not_compiled
from gradquorum.torch.weights.placeholders.lookups import embed, embed_bags
from gradquorum.torch.workers.replicas.table import TableWeight


class _SharedEmbedding(AbstractEmbedding):
    """A module whose table is stored in `Parameters`. Its `state_dict` has a read-only copy of the table."""

    _replaces: tuple[str, frozenset[str]] = "", frozenset()
    """Describes the user's embedding that this module replaces, if any.

    `make_replica` copies a user's model, and replaces the copy's embeddings with ours. It sets this attribute to
    ``(path, methods)``. `path` is the original embedding's name in the model, and `methods` names the methods that our
    module lacks. If the user's code calls one of these methods, `__getattr__` raises a helpful error.
    """

    def __getattr__(self, name: str) -> Any:
        path, methods = self._replaces
        if name in methods:
            raise InvalidArgumentError(
                f"{path or 'model'}: make_replica has replaced this embedding with a module that lacks {name!r}; to "
                f"fetch the whole table and keep the module, use make_replica(whole=[{path!r}])"
            )
        return super().__getattr__(name)

    def extra_repr(self) -> str:
        """Describe the table and the options."""
        padding = "" if self.padding_idx is None else f", padding_idx={self.padding_idx}"
        return f"{self.weight.member!r}, {self.num_embeddings}, {self.embedding_dim}{padding}"

    def _save_to_state_dict(self, destination: Any, prefix: str, keep_vars: bool) -> None:
        self.weight.check_is_readable("state_dict")
        entries = {"weight": self.weight} if keep_vars else self.weight.entries()
        destination.update({prefix + key: tensor for key, tensor in entries.items()})

    def _load_from_state_dict(
        self, state: Any, prefix: str, metadata: Any, strict: bool, missing: Any, unexpected: list[str], errors: Any
    ) -> None:
        self.weight.check_is_readable("load_state_dict")
        self.weight.check_load(state, prefix, missing, unexpected)


class Embedding(_SharedEmbedding):
    """A `torch.nn.Embedding` that stores no table. Each call looks up its unique ids in `Parameters`.

    Its `weight` has the table's shape but no values, and computing with it raises an error. The weight gets a sparse
    `.grad`. Submit that gradient to the accumulator with `gradquorum.torch.apply_grad`, and clear it with `zero_grad`.
    The module can be pickled whenever `params` can.

    Args:
        params: the `Parameters` object. A worker can pass the read-only handle that it gets by unpickling that object.
        name: the name of a table `[rows, dim]` in `params`.
        padding_idx: the index of a row that gets no gradient.

    Raises:
        InvalidArgumentError: an argument is invalid.

    Example:
        >>> import torch, gradquorum as gq, gradquorum.torch as gqt
        >>> group = gq.AccumulatorGroup({"user": gq.SparseSpec("float32", (1000, 2), "MEAN_BY_COUNT")})
        >>> params = gq.Parameters(group, gq.optim.SGD(0.5))
        >>> user = gqt.Embedding(params, "user")
        >>> user(torch.tensor([7, 3, 7])).sum().backward()
        >>> _ = gqt.apply_grad(group, user, local_step=0), params.update(1)
        >>> user(torch.tensor([7, 8])).tolist()
        [[-1.0, -1.0], [0.0, 0.0]]
    """

    def __init__(self, params: Parameters, name: str, *, padding_idx: int | None = None) -> None:
        super().__init__(TableWeight(params, name), padding_idx)

    @not_compiled
    def forward(self, input: torch.Tensor) -> torch.Tensor:
        """Look up the ids in `input`, which may have any shape. The result has shape `[*input.shape, dim]`.

        Raises:
            InvalidArgumentError: an id is outside the table. For other errors, see `Parameters.lookup`.
        """
        return embed(self.weight, input, self.padding_idx, self.training)  # type: ignore[no-any-return]


class EmbeddingBag(_SharedEmbedding):
    """A `torch.nn.EmbeddingBag` that stores no table. See `Embedding`.

    Args:
        params: the `Parameters` object. A worker can pass the read-only handle that it gets by unpickling that object.
        name: the name of a table `[rows, dim]` in `params`.
        mode: ``"sum"``, ``"mean"`` or ``"max"``.
        include_last_offset: whether `offsets` ends with the number of ids.
        padding_idx: the index of a row that is excluded from all bags.

    Raises:
        InvalidArgumentError: an argument is invalid.
    """

    def __init__(
        self,
        params: Parameters,
        name: str,
        *,
        mode: str = "mean",
        include_last_offset: bool = False,
        padding_idx: int | None = None,
    ) -> None:
        super().__init__(TableWeight(params, name), padding_idx)
        self.mode, self.include_last_offset = check_mode(mode), include_last_offset

    @not_compiled
    def forward(
        self, input: torch.Tensor, offsets: torch.Tensor | None = None, per_sample_weights: torch.Tensor | None = None
    ) -> torch.Tensor:
        """Return one row for each bag, `[bags, dim]`.

        Args:
            input: ids `[bags, size]`, or `[n]` with `offsets`.
            offsets: the start of each bag in `input`.
            per_sample_weights: a weight for each id. Requires ``mode="sum"``.

        Raises:
            InvalidArgumentError: an id is outside the table, or the arguments are inconsistent. For other errors, see
                `Parameters.lookup`.
        """
        options = self.mode, self.include_last_offset, self.padding_idx, self.training
        return embed_bags(self.weight, input, offsets, per_sample_weights, *options)  # type: ignore[no-any-return]

    def extra_repr(self) -> str:
        """Describe the table and the options."""
        return f"{super().extra_repr()}, mode={self.mode!r}"
