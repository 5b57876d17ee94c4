"""Table stacking: many embedding tables in one weight, so that a step pays the fixed cost of a table only once."""

from __future__ import annotations

import itertools
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Generic, Self, TypeVar

import torch
from torch import Tensor, nn

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arguments import check_count
from gradquorum.torch import _compat
from gradquorum.torch.nn.base import check_mode
from gradquorum.torch.nn.stacked_ids import Layout, join_bags
from gradquorum.torch.tensors import address_of
from gradquorum.torch.weights.placeholders.remote import AbstractRemoteTable
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight

E = TypeVar("E", nn.Embedding, nn.EmbeddingBag)


class PaddingRow(int):
    """One padding row that stands for all `rows` of a stack. A sharded table writes to all of them."""

    rows: Sequence[int]


class AbstractStack(nn.Module, Generic[E]):
    """What `StackedEmbedding` and `StackedEmbeddingBag` have in common."""

    embedding: E

    def __init__(self, layout: Layout, embedding: E) -> None:
        super().__init__()
        self._layout = layout
        self.embedding = embedding
        vars(embedding)["padding_rows"] = layout.padding_rows  # Sharding zeros these rows of a table on ``meta``.
        # The sizes are in a key of the `state_dict`, because programs cast and average its values.
        self._sizes_key = "_".join(["sizes", *map(str, layout.sizes)])
        vars(self)[self._sizes_key] = None  # `torch.distributed.checkpoint` expects an attribute for each key.
        self._zero_padding_rows()

    @property
    def num_embeddings(self) -> tuple[int, ...]:
        """The number of rows of each table."""
        return self._layout.sizes

    @property
    def embedding_dim(self) -> int:
        """The width of all tables."""
        return self.embedding.embedding_dim

    @property
    def padding_idx(self) -> tuple[int | None, ...]:
        """Each table's padding id, or None for a table without one."""
        return self._layout.padding_idx

    @property
    def weight(self) -> Tensor:
        """The rows of all tables, in order, `[sum(num_embeddings), embedding_dim]`."""
        return self.embedding.weight

    def reset_parameters(self) -> None:
        """Draw all rows from the standard normal distribution, and zero the padding rows, as PyTorch does."""
        self.embedding.reset_parameters()
        self._zero_padding_rows()

    def apply(self, fn: Callable[[nn.Module], None]) -> Self:
        """Like `Module.apply`. If `fn` zeros the row `padding_idx` of `embedding`, all padding rows become zeros."""
        rows, embedding = self._layout.padding_rows, self.embedding
        if not rows or not isinstance(embedding, (nn.Embedding, nn.EmbeddingBag)):
            return super().apply(fn)
        # Prefer a nonzero row, so that a row of zeros afterwards is the work of `fn`.
        stand_in = PaddingRow(next(iter(self._nonzero_padding_rows()), rows[0]))
        stand_in.rows = rows
        original, embedding.padding_idx = embedding.padding_idx, stand_in
        try:
            embedding.apply(fn)
        finally:
            embedding.padding_idx = original
        if (nonzero := self._nonzero_padding_rows()) and stand_in not in nonzero:
            self._zero_padding_rows()
        for child in self.children():
            if child is not embedding:
                child.apply(fn)
        fn(self)
        return self

    def _nonzero_padding_rows(self) -> list[int]:
        """Return the padding rows that are not zeros, if this process has the table's values."""
        rows, weight = self._layout.padding_rows, self.weight
        is_here = type(weight) in (nn.Parameter, SparsifiedWeight) and not weight.is_meta
        if not is_here or weight.shape != (self._layout.num_rows, self.embedding_dim):  # FSDP flattens a parameter.
            return []
        with torch.no_grad():
            are_nonzero = weight[torch.tensor(rows, device="cpu")].any(1).tolist()
        return list(itertools.compress(rows, are_nonzero))

    def _zero_padding_rows(self) -> None:
        if not self._layout.padding_rows:
            return
        if isinstance(self.weight, AbstractRemoteTable):
            self.weight.zero_rows(list(self._layout.padding_rows))
        else:
            with torch.no_grad():
                self.weight[torch.tensor(self._layout.padding_rows, device="cpu")] = 0

    def _copy_from(self, tables: Sequence[E]) -> None:
        with torch.no_grad():
            rows = torch.cat([table.weight for table in tables])
        self.embedding.weight = nn.Parameter(rows, tables[0].weight.requires_grad)
        self.train(tables[0].training)

    def to_tables(self) -> nn.ModuleList:
        """Return a plain PyTorch module for each table, with a copy of its rows.

        If the stack is sharded, call this inside `DistributedDataParallel.gathered`.
        """
        tables = nn.ModuleList()
        for rows, padding_idx in zip(self.weight.detach().split(self.num_embeddings), self.padding_idx, strict=True):
            tables.append(self._make_table(rows.clone(), padding_idx))
        return tables.requires_grad_(self.weight.requires_grad).train(self.training)

    def _make_table(self, rows: Tensor, padding_idx: int | None) -> E:
        raise NotImplementedError

    def _save_to_state_dict(self, destination: dict[str, object], prefix: str, keep_vars: bool) -> None:
        super()._save_to_state_dict(destination, prefix, keep_vars)
        dtype = getattr(self.weight, "dtype", torch.float32)  # The weight of a quantized table is a method.
        destination[prefix + self._sizes_key] = torch.zeros(1, dtype=dtype, device="cpu")

    def _load_from_state_dict(
        self,
        state_dict: dict[str, object],
        prefix: str,
        local_metadata: dict[str, object],
        strict: bool,
        missing_keys: list[str],
        unexpected_keys: list[str],
        error_msgs: list[str],
    ) -> None:
        super()._load_from_state_dict(
            state_dict, prefix, local_metadata, strict, missing_keys, unexpected_keys, error_msgs
        )
        own_key = prefix + self._sizes_key
        for key in state_dict:
            if key != own_key and (saved := re.fullmatch(re.escape(prefix) + r"sizes_([0-9_]+)", key)):
                # If we only added to `error_msgs`, PyTorch would go on and load the weight.
                raise InvalidArgumentError(
                    f"state_dict: {prefix}embedding.weight: expected tables with {list(self.num_embeddings)} rows, got "
                    f"[{saved[1].replace('_', ', ')}]; create the stack with the saved sizes, in the saved order"
                )
        if own_key in unexpected_keys:
            unexpected_keys.remove(own_key)
        elif strict and own_key not in state_dict:
            missing_keys.append(own_key)

    def extra_repr(self) -> str:
        """Return the table sizes and the padding ids, for `repr`."""
        text = f"{list(self.num_embeddings)}, {self.embedding_dim}"
        if self._layout.padding_rows:
            text += f", padding_idx={list(self.padding_idx)}"
        return text


class StackedEmbedding(AbstractStack[nn.Embedding]):
    """Several `torch.nn.Embedding` tables of one width, stored in one weight and read with one lookup.

    A stack trains as separate tables would, up to rounding. But an optimizer sees one parameter. So the tables share
    their hyperparameters and any statistic of a whole parameter, such as Adafactor's. A table that the loss does not
    use gets a gradient of zeros instead of None.

    A sparse gradient includes the padding rows that were looked up, as zeros. So the `weight_decay` of `SparseAdam` and
    `RowWiseAdagrad` shrinks a nonzero padding row, and ``eps=0`` turns a padding row into NaN. This does not apply to
    `StackedEmbeddingBag`.

    `load_state_dict` raises `InvalidArgumentError` for other table sizes, and leaves the stack unchanged.

    transformers' ``from_pretrained`` and Accelerate's ``load_checkpoint_and_dispatch`` reject the key ``sizes_...`` of
    a stack's `state_dict`, so use `load_state_dict`. `torch.jit.script` and FX raise. Use `torch.export`, tracing or
    `to_tables` instead.

    Args:
        num_embeddings: the number of rows of each table.
        embedding_dim: the width of all tables.
        padding_idx: the padding id of all tables, or a sequence with an id or None for each table. Each table has its
            own padding row, which starts as zeros, and whose gradient is zero.
        sparse: whether the gradient is a sparse tensor.
        device: the weight's device.
        dtype: the weight's dtype.

    Attributes:
        embedding: the ordinary `nn.Embedding` that holds all rows.

    Raises:
        InvalidArgumentError: a size or a padding id is invalid.

    Example:
        >>> import torch
        >>> from gradquorum.torch import StackedEmbedding
        >>> tables = StackedEmbedding([1460, 583, 24], 16)
        >>> tables(torch.tensor([[1459, 0, 7], [3, 582, 7]])).shape
        torch.Size([2, 3, 16])
    """

    def __init__(
        self,
        num_embeddings: Iterable[int],
        embedding_dim: int,
        *,
        padding_idx: int | Iterable[int | None] | None = None,
        sparse: bool = False,
        device: torch.device | str | None = None,
        dtype: torch.dtype | None = None,
    ) -> None:
        layout = Layout(num_embeddings, padding_idx)
        dim = check_count("embedding_dim", embedding_dim)
        super().__init__(layout, nn.Embedding(layout.num_rows, dim, sparse=sparse, device=device, dtype=dtype))

    @classmethod
    def from_tables(cls, tables: Iterable[nn.Module] | Mapping[str, nn.Module] | nn.ModuleDict) -> Self:
        """Return a stack with the options of some `nn.Embedding` modules, and a copy of their rows.

        The stack has a new parameter, so call this before you sparsify or wrap the model, or create its optimizer. Do
        not stack a table whose weight another layer shares.

        Args:
            tables: the modules, in a list or a dict. They may differ only in their number of rows and `padding_idx`.

        Raises:
            InvalidArgumentError: a stack would not behave like these modules. The message names the table.
        """
        modules = _check_tables(tables, nn.Embedding)
        stack = cls(
            [len(one.weight) for one in modules],
            modules[0].weight.shape[1],
            padding_idx=[one.padding_idx for one in modules],
            sparse=modules[0].sparse,
            device="meta",
        )
        stack._copy_from(modules)
        return stack

    def _make_table(self, rows: Tensor, padding_idx: int | None) -> nn.Embedding:
        return nn.Embedding(len(rows), self.embedding_dim, padding_idx, sparse=self.embedding.sparse, _weight=rows)

    def forward(self, input: Tensor) -> Tensor:
        """Look up one id in each table.

        Args:
            input: int64 or int32 ids, `[..., tables]`. Each table's ids start at 0.

        Returns:
            The rows, `[..., tables, embedding_dim]`.

        Raises:
            IndexError: an id is outside its table. Nothing has been read or sent. A compiled, traced or exported model
                raises PyTorch's own error instead, which does not name the table.
            InvalidArgumentError: the ids have another shape or dtype.
        """
        ids, is_padding = self._layout.locate_columns(input)
        rows: Tensor = self.embedding(ids.contiguous())  # A quantized table rejects other strides.
        if is_padding is None:
            return rows
        return torch.where(is_padding.unsqueeze(-1), rows.detach(), rows)


class StackedEmbeddingBag(AbstractStack[nn.EmbeddingBag]):
    """Several `torch.nn.EmbeddingBag` tables of one width, stored in one weight and read with one lookup.

    See `StackedEmbedding` for how a stack differs from separate tables.

    Args:
        num_embeddings: the number of rows of each table.
        embedding_dim: the width of all tables.
        padding_idx: the padding id of all tables, or a sequence with an id or None for each table. A padding id does
            not count as a member of its bag.
        mode: how a bag is pooled: ``"sum"``, ``"mean"`` or ``"max"``.
        sparse: whether the gradient is a sparse tensor.
        include_last_offset: whether each table's offsets end with its number of ids.
        device: the weight's device.
        dtype: the weight's dtype.

    Attributes:
        embedding: the ordinary `nn.EmbeddingBag` that holds all rows.

    Raises:
        InvalidArgumentError: a size, a padding id or the mode is invalid.

    Example:
        >>> import torch
        >>> from gradquorum.torch import StackedEmbeddingBag
        >>> bags = StackedEmbeddingBag([1460, 583], 16, mode="sum")
        >>> pairs, ragged = torch.tensor([[1, 2], [3, 4], [5, 6]]), torch.tensor([7, 8, 9, 582])
        >>> bags([pairs, ragged], [None, torch.tensor([0, 3, 3])]).shape
        torch.Size([3, 2, 16])
    """

    def __init__(
        self,
        num_embeddings: Iterable[int],
        embedding_dim: int,
        *,
        padding_idx: int | Iterable[int | None] | None = None,
        mode: str = "mean",
        sparse: bool = False,
        include_last_offset: bool = False,
        device: torch.device | str | None = None,
        dtype: torch.dtype | None = None,
    ) -> None:
        layout = Layout(num_embeddings, padding_idx)
        dim = check_count("embedding_dim", embedding_dim)
        check_mode(mode)
        # A bag never reads a padding row, so the first one can stand in for all of them.
        padding_row = min(layout.padding_rows, default=None)
        embedding = nn.EmbeddingBag(
            layout.num_rows, dim, mode=mode, sparse=sparse, padding_idx=padding_row, device=device, dtype=dtype
        )
        super().__init__(layout, embedding)
        self.include_last_offset = include_last_offset

    @classmethod
    def from_tables(cls, tables: Iterable[nn.Module] | Mapping[str, nn.Module] | nn.ModuleDict) -> Self:
        """Return a stack of `nn.EmbeddingBag` modules. See `StackedEmbedding.from_tables`."""
        modules = _check_tables(tables, nn.EmbeddingBag)
        stack = cls(
            [len(one.weight) for one in modules],
            modules[0].weight.shape[1],
            padding_idx=[one.padding_idx for one in modules],
            mode=modules[0].mode,
            sparse=modules[0].sparse,
            include_last_offset=modules[0].include_last_offset,
            device="meta",
        )
        stack._copy_from(modules)
        return stack

    def _make_table(self, rows: Tensor, padding_idx: int | None) -> nn.EmbeddingBag:
        return nn.EmbeddingBag(
            len(rows),
            self.embedding_dim,
            mode=self.embedding.mode,
            sparse=self.embedding.sparse,
            include_last_offset=self.include_last_offset,
            padding_idx=padding_idx,
            _weight=rows,
        )

    def forward(
        self,
        inputs: Sequence[Tensor],
        offsets: Sequence[Tensor | None] | None = None,
        per_sample_weights: Sequence[Tensor | None] | None = None,
    ) -> Tensor:
        """Pool one bag per example in each table. Each argument has one entry per table, as `nn.EmbeddingBag` takes it.

        Args:
            inputs: each table's int64 or int32 ids: `[batch, size]` without offsets, or `[n]` with offsets. Nested
                tensors are not supported.
            offsets: where each of a table's bags starts, `[batch]`, or `[batch + 1]` with `include_last_offset`.
            per_sample_weights: a factor for each id, with ``mode="sum"``. An entry of None means ones.

        Returns:
            The pooled rows, `[batch, tables, embedding_dim]`.

        Raises:
            IndexError: an id is outside its table. See `StackedEmbedding.forward`.
            InvalidArgumentError: an entry is missing or has another shape or dtype, or offsets are invalid.
        """
        embedding, num_tables = self.embedding, len(self._layout.sizes)
        bags = join_bags(self._layout, inputs, offsets, per_sample_weights, self.include_last_offset)
        rows: Tensor = embedding(bags.ids, bags.offsets, bags.weights)
        if bags.is_batch_first:
            return rows.view(-1, num_tables, embedding.embedding_dim)
        return rows.view(num_tables, -1, embedding.embedding_dim).transpose(0, 1).contiguous()


def _check_tables(tables: object, kind: type[E]) -> list[E]:
    """Return the modules as a list. Raise if a stack would behave differently."""
    if isinstance(tables, (Mapping, nn.ModuleDict)):
        named = {f"tables[{key!r}]": table for key, table in tables.items()}
    elif isinstance(tables, Iterable):
        named = {f"tables[{index}]": table for index, table in enumerate(tables)}
    else:
        raise InvalidArgumentError(f"tables: expected a list or a dict of modules, got {type(tables).__name__}")
    if not named:
        raise InvalidArgumentError(f"tables: expected at least one nn.{kind.__name__}, got none")
    modules: list[E] = []
    owners: dict[int, str] = {}
    for name, module in named.items():
        table = _check_table(name, module, kind)
        modules.append(table)
        owner = owners.setdefault(address_of(table.weight) or id(table.weight), name)  # On ``meta``, addresses are 0.
        if owner != name:
            raise InvalidArgumentError(
                f"{name}: expected a weight of its own, got that of {owner}; leave a shared table out of the stack"
            )
        expected = _shared_options(modules[0])
        for option, got in _shared_options(table).items():
            if got != expected[option]:
                raise InvalidArgumentError(
                    f"{name}: expected {option}={expected[option]!r} like {next(iter(named))}, got {got!r}; make a "
                    f"separate stack for each value of {option}"
                )
    return modules


def _check_table(name: str, table: object, kind: type[E]) -> E:
    if not isinstance(table, kind) or getattr(table.forward, "__func__", None) is not kind.forward:
        problem = f"{type(table).__module__}.{type(table).__name__}, which has another forward pass"
    elif type(table.weight) not in (nn.Parameter, SparsifiedWeight):
        problem = "one whose weight is sharded, keyed, remote or computed"
    elif table.max_norm is not None:
        problem = "one with max_norm"
    elif table.scale_grad_by_freq:
        problem = "one with scale_grad_by_freq"
    elif _has_hooks(table):
        problem = "one with hooks"
    else:
        return table
    raise InvalidArgumentError(f"{name}: expected a plain nn.{kind.__name__}, got {problem}; leave it out of the stack")


def _has_hooks(table: nn.Embedding | nn.EmbeddingBag) -> bool:
    """Return whether the module or its weight has a hook that is not ours."""
    groups = [*_compat.call_hooks(table), *_compat.gradient_hooks(table.weight)]
    return any(
        not str(getattr(one, "__module__", "")).startswith("gradquorum.") for hooks in groups for one in hooks.values()
    )


def _shared_options(table: nn.Embedding | nn.EmbeddingBag) -> dict[str, object]:
    return {
        "embedding_dim": table.weight.shape[1],
        **{name: getattr(table.weight, name) for name in ("dtype", "device", "requires_grad")},
        **{name: getattr(table, name, None) for name in ("sparse", "mode", "include_last_offset")},
    }
